//! The control API and the NBD server of a copy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nbd_api::{Session, UpdateVolume, Volume, VolumeDetails};
use nbd_proto::ExportName;

use super::endpoint::Endpoint;
use super::progress::Progress;
use super::remote::{Remote, RemoteConfig};
use super::{CopyOptions, shown_name};
use crate::api::{ApiResponse, Client, ListScope, Url};
use crate::failure::{CONFLICT, Failure, NOT_FOUND, UNAVAILABLE};
use crate::volume_ref::{self, Existence, VolumeRef};

/// How long to wait for clients to leave. This process has just closed its connections.
pub(super) const DETACH_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay between these attempts.
pub(super) const DETACH_INTERVAL: Duration = Duration::from_millis(100);

/// Delay between calls while the control API or a shard is unavailable.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A blocking call of the control API.
type Call = Box<dyn FnOnce(&Client) -> Result<ApiResponse, Failure> + Send>;

/// Why there is no volume to copy.
pub(super) enum MissingVolume {
    /// The volume does not exist, or the lookup failed.
    Confirmed(Failure),
    /// The NBD server does not list the volume, and no control API confirms this. Attaching may
    /// create the volume.
    Unlisted(Failure),
}

/// The cluster of a copy. Only an import or export can do without its control API.
#[derive(Debug)]
pub(crate) struct ManagedCluster {
    pub(super) client: Arc<Client>,
    pub(super) options: CopyOptions,
    pub(super) progress: Arc<Progress>,
    is_mismatched: AtomicBool,
}

impl ManagedCluster {
    /// Make a new one for each call, because it remembers a mismatch of its two servers.
    pub(crate) fn new(client: Arc<Client>, options: CopyOptions, progress: Arc<Progress>) -> Self {
        Self { client, options, progress, is_mismatched: AtomicBool::new(false) }
    }

    /// Looks up the volume without attaching. Returns `None` if its existence cannot be checked.
    pub(super) async fn find(
        &self,
        volume: &ExportName,
    ) -> Result<Option<VolumeRef>, MissingVolume> {
        let CopyOptions { nbd, certificates, retry_for, .. } = &self.options;
        let found =
            volume_ref::find(&self.client, nbd, certificates.as_ref(), volume, *retry_for).await;
        let (why, missing) = match found.map_err(MissingVolume::Confirmed)? {
            Existence::Exists(known) => return Ok(Some(known)),
            Existence::Missing(missing) => return Err(MissingVolume::Confirmed(missing)),
            Existence::Unlisted(why, missing) => (why, Some(missing)),
            Existence::Unknown(why) => (why, None),
        };
        let name = shown_name(volume);
        self.progress.info(&format!(
            "cannot check that volume {name} exists and stays the same during the copy: {why}"
        ));
        missing.map_or(Ok(None), |missing| Err(MissingVolume::Unlisted(missing)))
    }

    /// Runs `call` on another thread, so that signals and the progress display keep working.
    pub(super) async fn call(&self, call: Call) -> Result<ApiResponse, Failure> {
        let client = Arc::clone(&self.client);
        tokio::task::spawn_blocking(move || call(&client)).await.context("call the control API")?
    }

    /// Like [`Self::call`], but repeats it for `--retry-for` while the cluster is unavailable.
    pub(super) async fn retry<T: Send + 'static>(
        &self,
        call: impl Fn(&Client) -> Result<T, Failure> + Send + Sync + 'static,
    ) -> Result<T, Failure> {
        let (call, started_at) = (Arc::new(call), Instant::now());
        loop {
            let (call, client) = (Arc::clone(&call), Arc::clone(&self.client));
            let result = tokio::task::spawn_blocking(move || call(&client)).await;
            let has_time = started_at.elapsed() < self.options.retry_for;
            match result.context("call the control API")? {
                Err(failure) if failure.code() == UNAVAILABLE && has_time => {}
                result => return result,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Changes the settings of the volume with this name.
    pub(super) async fn update(&self, name: &str, update: UpdateVolume) -> Result<Volume, Failure> {
        let url = volume_url(name);
        Ok(self.call(Box::new(move |client| client.patch(&url, &update))).await?.parse()?)
    }

    /// The volume with this name, if it exists.
    pub(super) async fn details(&self, name: &str) -> Result<Option<VolumeDetails>, Failure> {
        let url = volume_url(name);
        match self.call(Box::new(move |client| client.get(&url))).await {
            Ok(response) => Ok(Some(response.parse()?)),
            Err(failure) if failure.code() == NOT_FOUND => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    pub(super) fn reference(&self, volume: &Volume) -> VolumeRef {
        VolumeRef::new(Arc::clone(&self.client), volume.clone())
    }

    /// Attaches `volume`. Fails unless the control API then sees a new session, because a copy of
    /// the cluster has the same volume names.
    pub(super) async fn attach(&self, volume: &Volume) -> Result<Endpoint, Failure> {
        self.attach_as(volume, self.config(volume)?).await
    }

    /// Like [`Self::attach`], but also works beside a single writer.
    pub(super) async fn attach_to_read(&self, volume: &Volume) -> Result<Endpoint, Failure> {
        self.attach_as(volume, self.config(volume)?.prefer_read_only().await).await
    }

    fn config(&self, volume: &Volume) -> Result<RemoteConfig, Failure> {
        Ok(self.options.remote_config(&export_name(&volume.name)?, Some(self.reference(volume))))
    }

    async fn attach_as(&self, volume: &Volume, config: RemoteConfig) -> Result<Endpoint, Failure> {
        config.check_cluster().await.map_err(|_| self.mismatch())?;
        let before = self.session_ids(&volume.name).await?;
        let remote = Remote::open(config, Arc::clone(&self.progress)).await?;
        if self.session_ids(&volume.name).await?.is_subset(&before) {
            return Err(self.mismatch());
        }
        Ok(Endpoint::Remote(Arc::new(remote)))
    }

    /// Whether the NBD server has turned out to serve another cluster. The run must end then.
    pub(super) fn is_mismatched(&self) -> bool {
        self.is_mismatched.load(Ordering::Relaxed)
    }

    pub(super) fn mismatch(&self) -> Failure {
        self.is_mismatched.store(true, Ordering::Relaxed);
        let message = format!("{} serves another cluster than the control API", self.options.nbd);
        Failure::new(CONFLICT, message).hint("--nbd and --server must name the same cluster")
    }

    async fn session_ids(&self, name: &str) -> Result<BTreeSet<String>, Failure> {
        let (client, url) = (Arc::clone(&self.client), Url::new("/sessions").with("volume", name));
        let list = move || {
            let mut ids = BTreeSet::new();
            let listed = client.pages(&url, ListScope::All, |page: Vec<Session>| {
                ids.extend(page.into_iter().map(|session| session.id));
                Ok(())
            });
            listed.map(|_| ids)
        };
        tokio::task::spawn_blocking(list).await.context("call the control API")?
    }
}

pub(super) fn volume_url(name: &str) -> Url {
    Url::new("/volumes").then(name)
}

/// Fails if NBD cannot carry the name.
pub(crate) fn export_name(name: &str) -> Result<ExportName, Failure> {
    Ok(ExportName::from_bytes(name.as_bytes()).context("NBD cannot carry this name")?)
}
