//! Records on disk that a replica has given up its id.

use std::io;

use nbd_log::io::is_out_of_space;
use nbd_model::{ReplicaId, ShardId};
use nbd_replica_core::disk::failure::Failure;
use nbd_service::workers::spawn_blocking;
use nbd_store::RejoinMarkers;
use tracing::warn;

/// The record of one shard. See [`RejoinMarkers`].
#[derive(Debug)]
pub(crate) struct GivenUpRecord {
    shard: ShardId,
    disk: RejoinMarkers,
    failure: Failure,
    recorded: Option<ReplicaId>,
}

impl GivenUpRecord {
    pub(crate) const fn new(shard: ShardId, disk: RejoinMarkers, failure: Failure) -> Self {
        Self { shard, disk, failure, recorded: None }
    }

    /// Loads the record of a previous run.
    pub(super) async fn load(&mut self) {
        let shard = self.shard;
        self.recorded = self.run(move |disk| disk.replica(shard)).await.flatten();
    }

    /// Whether this replica has given up its id.
    pub(super) fn has(&self, replica: ReplicaId) -> bool {
        self.recorded == Some(replica)
    }

    /// Records that `replica` gives up its id.
    pub(super) async fn note(&mut self, replica: ReplicaId) {
        let shard = self.shard;
        if !self.has(replica) && self.run(move |disk| disk.record(shard, replica)).await.is_some() {
            self.recorded = Some(replica);
        }
    }

    /// Deletes the record, once the local replica is a member again.
    pub(super) async fn forget(&mut self) {
        let shard = self.shard;
        if self.recorded.take().is_some() {
            self.run(move |disk| disk.remove(shard)).await;
        }
    }

    /// Runs a disk operation, and returns `None` on errors. Any error except a full disk fails the
    /// node. Without the record, a node that restarts while rejoining needs an operator to add it
    /// again.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&RejoinMarkers) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let (shard, disk) = (self.shard, self.disk.clone());
        match spawn_blocking(move || work(&disk)).await.ok()? {
            Ok(done) => Some(done),
            Err(error) if is_out_of_space(&error) => {
                warn!(%shard, "disk full: cannot record that the replica gives up its id");
                None
            }
            Err(error) => {
                self.failure.set(format!("cannot record that a replica gives up its id: {error}"));
                None
            }
        }
    }
}
