//! How full a node is, for the placement of replicas.

use std::sync::Arc;

use nbd_model::ShardId;
use nbd_model::cluster_map::{FILL_PERCENT_MAX, spare_bytes_min};
use nbd_model::limits::CHUNK_BYTES;
use nbd_planted::{Fault, is_planted};
use nbd_rpc::v1;
use nbd_service::units::ByteSize;
use nbd_service::workers::run_blocking;
use nbd_store::{Freeing, ReadError, ShardReader, SpaceGauge};
use tonic::Status;

use crate::registry::HostedReplica;

#[derive(Debug, Clone)]
pub(crate) struct UsageMeter {
    pub(crate) space: Arc<SpaceGauge>,
    /// The node's part of a disk that it shares.
    pub(crate) capacity: Option<ByteSize>,
}

/// All numbers are bytes.
#[derive(Debug)]
pub(crate) struct Usage {
    pub(crate) capacity: u64,
    /// Excludes the reserve, and the space by which the log may grow.
    pub(crate) free: u64,
    pub(crate) replicas: Vec<(ShardId, u64)>,
}

impl UsageMeter {
    pub(crate) async fn measure(&self, hosted: &[Arc<HostedReplica>]) -> Result<Usage, Status> {
        let mut replicas = Vec::new();
        for replica in hosted {
            replicas.push((replica.group.shard(), replica_bytes(replica.group.reader()).await?));
        }
        let used: u64 = replicas.iter().map(|(_, bytes)| bytes).sum();
        let slots = self.space.status(0);
        // Pending changes do not count, because most of them overwrite chunks that have a slot.
        let free = slots.file.saturating_add(slots.disk).saturating_mul(CHUNK_BYTES);
        let disk = slots.total.saturating_mul(CHUNK_BYTES).max(free);
        let capacity = self.capacity.map_or(disk, ByteSize::bytes);
        let capacity = capacity.min(self.space.file_limit().bytes_max);
        Ok(Usage { capacity, free: free.min(capacity.saturating_sub(used)), replicas })
    }

    /// What takes the space of the node's replicas. Leaves out the log, which they share.
    pub(crate) async fn by_kind(
        &self,
        hosted: &[Arc<HostedReplica>],
    ) -> Result<v1::NodeSpace, Status> {
        let mut space = v1::NodeSpace::default();
        for reader in hosted.iter().map(|replica| replica.group.reader().clone()) {
            let total = replica_bytes(&reader).await?;
            space.provisioned = space.provisioned.saturating_add(reader.provisioned_bytes());
            let count = move || (reader.preserved_total(), reader.deleted_bytes());
            let (snapshots, deleted) = run_blocking(count).await;
            space.volumes += total.saturating_sub(snapshots + deleted);
            space.snapshots += snapshots;
            space.deleted += deleted;
        }
        let Freeing { volumes, snapshots, replicas } = self.space.freeing();
        space.volumes = space.volumes.saturating_sub(volumes);
        space.snapshots = space.snapshots.saturating_sub(snapshots);
        space.deleted += volumes + snapshots + replicas;
        Ok(space)
    }
}

impl Usage {
    /// Whether more than `percent` of the capacity would be in use with `added` further bytes.
    pub(crate) fn exceeds(&self, percent: u64, added: u64) -> bool {
        let used = u128::from(self.capacity - self.free) + u128::from(added);
        used * 100 > u128::from(self.capacity) * u128::from(percent)
            && !is_planted(Fault::TargetOverfilled)
    }

    /// Fails unless the node has room for a new replica of `bytes`.
    pub(crate) fn check_room(&self, bytes: u64, is_urgent: bool) -> Result<(), Status> {
        let fits = self.free >= bytes.saturating_add(spare_bytes_min(self.capacity));
        if bytes > 0 && !(is_urgent && fits) && self.exceeds(FILL_PERCENT_MAX, bytes) {
            return Err(Status::failed_precondition(format!(
                "the replica would fill the node beyond {FILL_PERCENT_MAX} %: choose another node"
            )));
        }
        Ok(())
    }
}

/// The disk space that a replica takes.
pub(crate) async fn replica_bytes(reader: &ShardReader) -> Result<u64, Status> {
    let reader = reader.clone();
    let counted = run_blocking(move || reader.stored().allocated_total()).await;
    counted.map_err(|error| uncounted(&error))
}

fn uncounted(error: &ReadError) -> Status {
    Status::internal(format!("cannot count allocated bytes: {error}"))
}
