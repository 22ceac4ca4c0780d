//! The control API and the NBD server of a copy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use nbd_api::{Page, UpdateVolume, Volume, VolumeDetails};
use nbd_api_client::requests::{self, List};
use nbd_api_client::{Reply, Request, repeat_in_outage};
use nbd_backup::Repository;
use nbd_proto::ExportName;
use serde::de::DeserializeOwned;

use super::endpoint::Endpoint;
use super::failure::Failure;
use super::failure::FailureKind::{Conflict, NotFound, Unavailable};
use super::progress::Progress;
use super::remote::{Remote, RemoteConfig};
use super::{ControlApi, CopyOptions, FailedVolumes, shown_name};
use crate::volume_ref::{self, Existence, VolumeRef};

/// How long to wait for clients to leave. This process has just closed its connections.
pub(super) const DETACH_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay between these attempts.
pub(super) const DETACH_INTERVAL: Duration = Duration::from_millis(100);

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
pub struct ManagedCluster {
    pub(super) api: Arc<dyn ControlApi>,
    pub(super) options: CopyOptions,
    pub(super) progress: Arc<Progress>,
    is_mismatched: AtomicBool,
}

impl ManagedCluster {
    /// Make a new one for each call, because it remembers a mismatch of its two servers.
    pub fn new(api: Arc<dyn ControlApi>, options: CopyOptions, progress: Arc<Progress>) -> Self {
        Self { api, options, progress, is_mismatched: AtomicBool::new(false) }
    }

    /// Looks up the volume without attaching. Returns `None` if its existence cannot be checked.
    pub(super) async fn find(
        &self,
        volume: &ExportName,
    ) -> Result<Option<VolumeRef>, MissingVolume> {
        let CopyOptions { nbd, certificates, retry_for, .. } = &self.options;
        let found =
            volume_ref::find(&self.api, nbd, certificates.as_ref(), volume, *retry_for).await;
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

    /// Sends a request. It waits out an outage if it may be repeated.
    pub(super) async fn send<T>(&self, request: Request<T>) -> Result<Reply<T>, Failure> {
        let describe = |error| self.api.failure(&error, request.url().subject());
        let step = || async { self.api.call(&request).await.map_err(describe) };
        self.retry(self.patience(&request), step).await
    }

    /// Sends a request to the control API, and parses the reply.
    pub async fn ask<T: DeserializeOwned + Send + 'static>(
        &self,
        request: Request<T>,
    ) -> Result<T, Failure> {
        self.retry(self.patience(&request), || self.api.ask(&request)).await
    }

    /// Like [`Self::ask`], for all pages of a list.
    pub(super) async fn collect<T: DeserializeOwned + Send + 'static>(
        &self,
        list: List<T>,
    ) -> Result<Page<T>, Failure> {
        self.retry(self.patience(&list), || self.api.collect(&list)).await
    }

    /// Repeats a step of any number of requests for the time `patience`, during an outage.
    pub(super) async fn retry<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        patience: Duration,
        step: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let mut is_told = false;
        let is_outage = |failure: &Failure| {
            let is_outage = failure.kind() == Unavailable;
            // A mistyped address looks like an outage, and must not look like a hang.
            if is_outage && !std::mem::replace(&mut is_told, true) {
                self.progress.info(&format!("{}; retrying", failure.clone().without_notes()));
            }
            is_outage
        };
        repeat_in_outage(patience, step, is_outage).await
    }

    fn patience<T>(&self, request: &Request<T>) -> Duration {
        request.patience(self.options.retry_for)
    }

    /// Changes the settings of the volume with this name.
    pub(super) async fn update(&self, name: &str, update: UpdateVolume) -> Result<Volume, Failure> {
        self.ask(requests::update_volume(name, &update)).await
    }

    /// The volume with this name, if it exists.
    pub(super) async fn details(&self, name: &str) -> Result<Option<VolumeDetails>, Failure> {
        match self.ask(requests::volume_details(name)).await {
            Err(failure) if failure.kind() == NotFound => Ok(None),
            details => details.map(Some),
        }
    }

    /// Adds the failure of a volume to `failed`, or returns it if all further volumes would fail
    /// too. An outage is only that of a shard if both servers and the `repository` still answer.
    pub(super) async fn add_failure(
        &self,
        failed: &mut FailedVolumes,
        name: &str,
        failure: Failure,
        repository: Option<&Repository>,
    ) -> Result<(), Failure> {
        if self.is_mismatched() {
            return Err(failure);
        }
        if failure.kind() == Unavailable
            && self.send(requests::cluster().once()).await.is_ok()
            && self.options.nbd.require(Duration::ZERO).await.is_ok()
        {
            if let Some(repository) = repository {
                repository.volumes().await?;
            }
            failed.report(name, &failure, &self.progress);
            return Ok(());
        }
        failed.add(name, failure, &self.progress)
    }

    pub(super) fn reference(&self, volume: &Volume) -> VolumeRef {
        VolumeRef::new(Arc::clone(&self.api), volume.clone())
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
        Failure::new(Conflict, message).hint("--nbd and --server must name the same cluster")
    }

    async fn session_ids(&self, name: &str) -> Result<BTreeSet<String>, Failure> {
        let sessions = self.collect(requests::sessions(Some(name), None)).await?;
        Ok(sessions.items.into_iter().map(|session| session.id).collect())
    }
}

/// Fails if NBD cannot carry the name.
pub fn export_name(name: &str) -> Result<ExportName, Failure> {
    Ok(ExportName::from_bytes(name.as_bytes()).context("NBD cannot carry this name")?)
}
