//! Catches up a replica that is too far behind for the leader's log.
//!
//! The group starts a resync with `ResyncHandle::offered`. The driver fetches the changed chunks,
//! one manifest page at a time, and the checkpoint thread stores them. The driver then compares
//! digests with the source and notifies the group. Clients keep writing at the source meanwhile.
//!
//! ```text
//!  group task ──offered, install, dropped──▶ driver ◀──chunks── ChunkService of the source
//!      ▲                                       │ write_chunks, remove_absent, install
//!      └──────resync_ready, installed──────────┴──────────────▶ checkpoint thread
//! ```
//!
//! [`nbd_shard::resync`] decides the steps, without I/O.
//!
//! - `driver`: executes the steps.
//! - [`source`]: the client for a peer's chunk service.
//! - [`compare`]: compares the digests of two running replicas.
//! - [`progress`]: progress reports.

pub(crate) mod compare;
mod driver;
pub(crate) mod progress;
pub(crate) mod source;

use nbd_front::GroupStopped;
use nbd_model::Split;
use nbd_store::{ShardReader, ShardSnapshot};

use nbd_replica_core::group::handle::GroupHandle;

pub(crate) use self::driver::{ResyncDriver, ResyncParts};
pub(crate) use self::progress::ResyncProgress;
pub(crate) use self::source::ChunkPeers;

/// The driver's interface to its group. Tests use a fake.
pub(crate) trait ResyncGroup: Send + Sync + 'static {
    fn reader(&self) -> &ShardReader;

    /// Commits a running split if the log has it. Returns whether it is committed here.
    fn commit_split(
        &self,
        split: &Split,
    ) -> impl Future<Output = Result<bool, GroupStopped>> + Send;

    /// Reports that the store has all chunks of `snapshot`. The group then requests the
    /// installation, or drops the snapshot.
    fn resync_ready(
        &self,
        snapshot: ShardSnapshot,
    ) -> impl Future<Output = Result<(), GroupStopped>> + Send;

    /// Reports that the store has installed the snapshot.
    fn installed(&self) -> impl Future<Output = Result<(), GroupStopped>> + Send;

    /// Reports that the store has rejected the snapshot and is unchanged.
    fn install_refused(&self) -> impl Future<Output = Result<(), GroupStopped>> + Send;
}

impl ResyncGroup for GroupHandle {
    fn reader(&self) -> &ShardReader {
        self.reader()
    }

    async fn commit_split(&self, split: &Split) -> Result<bool, GroupStopped> {
        self.commit_split(split).await
    }

    async fn resync_ready(&self, snapshot: ShardSnapshot) -> Result<(), GroupStopped> {
        self.resync_ready(snapshot).await
    }

    async fn installed(&self) -> Result<(), GroupStopped> {
        self.installed().await
    }

    async fn install_refused(&self) -> Result<(), GroupStopped> {
        self.install_refused().await
    }
}

#[cfg(test)]
mod tests;
