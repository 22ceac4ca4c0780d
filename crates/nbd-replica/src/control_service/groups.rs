//! Executes the calls that take groups of snapshots at the shard's leader.

use nbd_model::cut::protocol::NewGroup;
use nbd_model::limits::SNAPSHOT_VOLUMES_MAX;
use nbd_model::{FormatLevel, NodeName, ShardId, VolumeId};
use nbd_rpc::cut::call_from_wire;
use nbd_rpc::{CallRefusal, v1};
use tonic::Status;

use super::check;
use super::leader::ControlLeader;
use crate::cuts::{self, Coordinator};

impl ControlLeader<'_> {
    pub(super) async fn create_snapshot_group(
        &self,
        coordinator: &Coordinator,
        request: v1::CreateSnapshotGroupRequest,
    ) -> Result<v1::CreateSnapshotGroupReply, Status> {
        check::snapshot_name(&request.name)?;
        let new = NewGroup {
            volumes: sorted_volumes(&request.volumes)?,
            name: request.name,
            labels: check::labels("labels", request.labels)?,
            key: check::key(&request.key)?,
            now_ms: request.now_ms,
        };
        self.require_level(FormatLevel::HEALING, "groups of snapshots").await?;
        coordinator.take(self.shard, new, self.rising_to >= Some(FormatLevel::HEALING)).await
    }

    /// `node` is this node.
    pub(super) async fn step_cut(
        &self,
        node: &NodeName,
        request: &v1::StepCutRequest,
    ) -> Result<v1::StepCutReply, Status> {
        let call =
            call_from_wire(request).ok_or(CallRefusal::Malformed("no valid call of a cut"))?;
        Ok(v1::StepCutReply { leader: node.to_string(), ..cuts::answer(self.shard, &call).await? })
    }
}

fn sorted_volumes(named: &[v1::GroupVolume]) -> Result<Vec<(VolumeId, ShardId)>, Status> {
    let count = named.len();
    if !(1..=SNAPSHOT_VOLUMES_MAX).contains(&count) {
        let text = format!("volumes has {count} entries: must have 1 to {SNAPSHOT_VOLUMES_MAX}");
        return Err(Status::invalid_argument(text));
    }
    let placed = named.iter().map(|it| check::volume(it.volume).map(|id| (id, ShardId(it.shard))));
    let mut volumes = placed.collect::<Result<Vec<_>, _>>()?;
    volumes.sort_unstable();
    volumes.dedup_by_key(|(id, _)| *id);
    if volumes.len() < count {
        return Err(Status::invalid_argument("volumes has a volume twice: name each one once"));
    }
    Ok(volumes)
}
