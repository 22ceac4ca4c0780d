//! Splits of the fake shards, and the planner that orders them.

use std::num::NonZeroU32;

use nbd_model::{LogIndex, ShardId, ShardOrigin, Split, VolumeId, name_hash};
use nbd_rpc::v1::NotBegun;
use nbd_rpc::v1::planner_server::Planner;
use nbd_rpc::{moved, not_begun, v1};
use tonic::{Request, Response, Status};

use super::{ClusterState, Node, Shard, address, refused, unimplemented};

impl Shard {
    pub(super) fn check_target(&self, to: &v1::ShardTarget) -> Result<(), Status> {
        let unknown = to.splits_known.and_then(|known| self.lineage.splits().get(known as usize));
        unknown.map_or_else(|| self.check_id(to.volume), |split| Err(moved(split.origin)))
    }

    pub(super) fn check_id(&self, id: u64) -> Result<(), Status> {
        self.lineage.moved_id(VolumeId(id)).map(moved).map_or(Ok(()), Err)
    }

    pub(super) fn check_name(&self, name: &str) -> Result<(), Status> {
        let redirected = || {
            let (id, name) = (*self.redirects.get(name)?, name.to_owned());
            let volume = v1::Volume { id, name, ..Default::default() };
            Some(refused(v1::Conflict::Redirected, Some(volume)))
        };
        self.lineage.moved_name(name).map(moved).or_else(redirected).map_or(Ok(()), Err)
    }
}

impl ClusterState {
    pub(super) fn roots(&self) -> NonZeroU32 {
        let roots = self.shards.values().filter(|shard| shard.lineage.origin().is_none());
        NonZeroU32::new(roots.count().try_into().unwrap()).unwrap()
    }

    /// Gives the upper half of the hashes to the shard `new`. The `strays` move in any case.
    pub(crate) fn split(&mut self, parent: u32, new: u32, strays: &[&str]) -> ShardOrigin {
        let roots = self.roots();
        let old = self.shards.get_mut(&parent).unwrap();
        let (shard, parent) = (ShardId(new), ShardId(parent));
        let range = old.lineage.hashes(parent);
        let first_hash = range.first.midpoint(range.last);
        let origin =
            ShardOrigin { shard, parent, root: range.root, first_hash, last_hash: range.last };
        let is_upper = |name: &String| name_hash(name.as_bytes()) >= first_hash;
        let moves = |name: &String| is_upper(name) || strays.contains(&name.as_str());
        let mut child = Shard {
            volumes: old.volumes.extract_if(.., |name, _| moves(name)).collect(),
            sessions: old.sessions.extract_if(.., |_, it| moves(&it.name)).collect(),
            redirects: old.redirects.extract_if(.., |name, _| is_upper(name)).collect(),
            cordoned: old.cordoned.clone(),
            members: old.members.clone(),
            leader: old.leader,
            ..Shard::default()
        };
        let separated = child.volumes.iter().filter(|(name, _)| !is_upper(name));
        old.redirects.extend(separated.map(|(name, volume)| (name.clone(), volume.id)));
        let ids = child.volumes.values().map(|volume| VolumeId(volume.id)).collect();
        child.lineage = old.lineage.split(Split { origin, index: LogIndex(9), ids }, roots);
        self.shards.insert(new, child);
        origin
    }
}

impl Planner for Node {
    async fn split_shard(
        &self,
        request: Request<v1::SplitShardRequest>,
    ) -> Result<Response<v1::SplitShardReply>, Status> {
        let v1::SplitShardRequest { to, shard } = request.into_inner();
        let Some(new) = self.world.lock().next_shard else { return unimplemented() };
        if self.name != "c" {
            return Err(not_begun(NotBegun::NotLeader, "ask another node"));
        }
        let created = {
            let mut world = self.world.lock();
            if world.shards[&shard].volumes.len() < 2 {
                return Err(Status::failed_precondition("a split needs two families"));
            }
            world.next_shard = Some(new + 1);
            Some(world.split(shard, new, &[]).into())
        };
        // The mode of shard 0 decides whether the reply arrives.
        self.at(address(to)?, |_| Ok(v1::SplitShardReply { created })).await
    }

    async fn report(
        &self,
        _: Request<v1::NodeReport>,
    ) -> Result<Response<v1::ReportReply>, Status> {
        unimplemented()
    }

    async fn get_plan(&self, _: Request<v1::GetPlanRequest>) -> Result<Response<v1::Plan>, Status> {
        unimplemented()
    }

    async fn remove_node(
        &self,
        _: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::MapChanged>, Status> {
        unimplemented()
    }
}
