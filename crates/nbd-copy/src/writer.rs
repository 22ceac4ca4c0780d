//! Holds a volume as its single writer, which keeps other copies and clients out.
//!
//! Each run has a new writer ID, and writes only through connections that resume it. The shard's
//! log refuses these after a rollback or another writer, however long this process was paused.

use std::sync::Arc;
use std::time::Duration;

use nbd_api::{ResizeVolume, Volume, VolumeDetails};
use nbd_api_client::{ResizeStep, requests};
use nbd_model::limits::{VOLUME_BYTES_MAX, VOLUME_SIZE_MULTIPLE};

use crate::endpoint::Endpoint;
use crate::failure::FailureKind::Conflict;
use crate::failure::{Failure, FailureCause};
use crate::managed::{ManagedCluster, export_name};
use crate::remote::{Remote, RemoteConfig, if_readable};
use crate::{human, standby};

/// Precedes the writer ID in the field `holder` of a volume.
pub(super) const HOLDER_PREFIX: &str = "writer ";

/// How often a writer attaches again to repeat one step of a shrink.
const RESUMES_MAX: u32 = 3;

pub(super) struct Writer<'a> {
    pub(super) cluster: &'a ManagedCluster,
    /// The volume as it was before the attach.
    pub(super) volume: Volume,
    pub(super) id: String,
    pub(super) endpoint: Endpoint,
}

pub(super) fn new_id() -> String {
    format!("{:032x}", rand::random::<u128>() | 1)
}

pub(super) fn holder(id: &str) -> String {
    format!("{HOLDER_PREFIX}{id}")
}

/// Whether the NBD server has refused a writer, because it is not the volume's last one.
pub(super) fn has_lost_right(failure: &Failure) -> bool {
    failure.kind() == Conflict && failure.cause() == Some(FailureCause::RightLost)
}

impl<'a> Writer<'a> {
    /// Fails with a conflict unless `id` is the volume's last writer.
    pub(super) async fn resume(
        cluster: &'a ManagedCluster,
        volume: Volume,
        id: &str,
    ) -> Result<Self, Failure> {
        let endpoint = cluster.resume_writer(&volume, id).await??;
        Ok(Self { cluster, volume, id: id.to_owned(), endpoint })
    }

    /// Proves that the volume has had no rollback and no other writer since the attach.
    pub(super) async fn confirm(&self) -> Result<VolumeDetails, Failure> {
        // The read also resumes a lost connection.
        if_readable(self.endpoint.read(0, vec![0; 512]).await)?;
        let details = self.cluster.same_branch(&self.volume).await?;
        if details.holder == Some(holder(&self.id)) {
            return Ok(details);
        }
        let name = human::name(&details.volume.name);
        Err(Failure::new(Conflict, format!("another writer has taken {name}")))
    }

    /// Gives the volume a new size. A rollback that ends the copy would give it `rollback_size`.
    pub(super) async fn resize(
        &mut self,
        size: u64,
        rollback_size: Option<u64>,
    ) -> Result<(), Failure> {
        let (mut branch, mut conflicts) = (None, 0);
        loop {
            let now = self.endpoint.size();
            // The control API checks the holder, but the log checks only the size from which a
            // shrink starts. With another size than after the rollback, it refuses a late one too.
            if size < now && rollback_size == Some(now) {
                let size = (now + VOLUME_SIZE_MULTIPLE).min(VOLUME_BYTES_MAX);
                match self.resize_step(ResizeVolume { size, force: false }, None).await {
                    // A quota can refuse the detour. With quotas, the leader refuses a late shrink.
                    Err(failure) if failure.kind() == Conflict => {}
                    result => _ = result?,
                }
            }
            let force = size < now;
            let resized = match self.resize_step(ResizeVolume { size, force }, branch.clone()).await
            {
                // The volume has no holder while the writer's connection is lost.
                Err(it) if it.kind() == Conflict && branch.is_some() && conflicts < RESUMES_MAX => {
                    None
                }
                result => Some(result?),
            };
            self.endpoint = self.cluster.resume_writer(&self.volume, &self.id).await??;
            match resized {
                Some(volume) if !force || volume.size <= size => return Ok(()),
                Some(volume) => {
                    (branch, conflicts) = (Some(standby::branch(&volume).to_owned()), 0)
                }
                None => conflicts += 1,
            }
        }
    }

    /// Only a later step of a shrink names the `branch`. It waits out an outage, because a large
    /// shrink takes minutes. A late attempt fails in the log, since the size has changed by then.
    async fn resize_step(
        &self,
        request: ResizeVolume,
        branch: Option<String>,
    ) -> Result<Volume, Failure> {
        let (api, name) = (&self.cluster.api, &self.volume.name);
        let patience =
            if branch.is_some() { self.cluster.options.retry_for } else { Duration::ZERO };
        let step = ResizeStep::new(name, &request, Some(&holder(&self.id)), branch.as_deref());
        let send = || async {
            match api.value(&step.request).await {
                Err(error) => api.value(step.fallback(error)?).await,
                resized => resized,
            }
        };
        let step = || async { send().await.map_err(|error| api.failure(&error, Some(name))) };
        self.cluster.retry(patience, step).await
    }
}

impl ManagedCluster {
    /// The volume as it is now. Fails if it was rolled back or recreated.
    pub(super) async fn same_branch(&self, then: &Volume) -> Result<VolumeDetails, Failure> {
        let now = self.ask(requests::volume_details(&then.name)).await?;
        if standby::branch(&now.volume) == standby::branch(then) {
            return Ok(now);
        }
        let name = human::name(&then.name);
        Err(Failure::new(Conflict, format!("{name} was rolled back or recreated during the copy")))
    }

    /// Like [`Self::attach_writer`], but only if `id` is the volume's last writer.
    pub(super) async fn resume_writer(
        &self,
        volume: &Volume,
        id: &str,
    ) -> Result<Result<Endpoint, Failure>, Failure> {
        self.attach_writer(volume, &format!("{id},resume")).await
    }

    /// The inner error says that another writer or a rollback has come between.
    pub(super) async fn attach_writer(
        &self,
        volume: &Volume,
        id: &str,
    ) -> Result<Result<Endpoint, Failure>, Failure> {
        let export = export_name(&format!("{}@single:{id}", volume.name))?;
        let config = self.options.remote_config(&export, Some(self.reference(volume)));
        let config = RemoteConfig { name: volume.name.clone(), ..config };
        match Remote::open(config, Arc::clone(&self.progress)).await {
            Ok(remote) => Ok(Ok(Endpoint::Remote(Arc::new(remote)))),
            Err(error) => match Failure::from(error) {
                refusal if refusal.kind() == Conflict => Ok(Err(refusal)),
                failure => Err(failure),
            },
        }
    }
}
