//! What the cluster map and the planner add to an overview.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_api::{ClusterSettings, Placement, Plan, PlanObstacle, PlannedAction};
use nbd_model::{ClusterMap, MapNode, NodeName, ObstacleKind, ShardId, Term};
use nbd_rpc::v1;
use nbd_rpc::v1::planned_action::Kind;

use super::{Overview, member, members, node_of};
use crate::cluster::map::MAP_SHARD;
use crate::cluster::{CallError, Cluster, fan_out};
use crate::limits::{FAMILY_PERCENT_MAX, NODE_DEADLINE};

impl Overview {
    /// Like [`of_all`](Self::of_all), and asks the planner meanwhile. A silent planner is no error,
    /// because the overview has the state of its shard.
    pub async fn with_plan(cluster: &Cluster, time: Duration) -> Self {
        let plan = async {
            cluster.map()?;
            fetch_plan(cluster, time).await.ok()
        };
        let (overview, plan) = tokio::join!(Self::of_all(cluster, time), plan);
        Self { plan, ..overview }
    }

    /// Asks for the largest family of each shard that is large enough for a warning. The cost
    /// depends on the number of volumes.
    pub async fn ask_families(&mut self, cluster: &Cluster) {
        let large = self.answering().filter(|(_, it)| self.outgrown(it, it.allocated).is_some());
        let large: Vec<_> = large.map(|(shard, _)| shard).collect();
        let replies = fan_out(large, |shard| {
            let cluster = cluster.clone();
            let request = v1::GetShardRequest { with_largest_family: true, ..Default::default() };
            async move { (shard, cluster.get_shard(shard, NODE_DEADLINE, request).await) }
        });
        for (shard, reply) in replies.await {
            if let (Some(Ok(known)), Ok(reply)) = (self.shards.get_mut(&shard), reply) {
                known.largest_family = reply.largest_family;
            }
        }
    }

    /// The shard's smallest node, if a family of `bytes` is too large for the planner there.
    pub(super) fn outgrown(&self, reply: &v1::GetShardReply, bytes: u64) -> Option<&str> {
        self.followed_map()?;
        let hosts =
            self.reports().filter(|(name, _)| members(reply).any(|it| node_of(it) == *name));
        let smallest = hosts.map(|(name, node)| (node.disk_bytes, name)).min()?;
        // The planner moves a growing shard to larger nodes, if enough zones have one.
        let mut zones = BTreeMap::new();
        for (name, node) in self.reports() {
            if let Some(entry) = self.map_node(name).filter(|entry| !entry.is_leaving) {
                let largest = zones.entry(&entry.zone).or_insert((0, name));
                *largest = (node.disk_bytes, name).max(*largest);
            }
        }
        let mut largest = Vec::from_iter(zones.into_values());
        largest.sort_unstable();
        let voters = members(reply).filter(|member| member.voter).count();
        let possible = largest.into_iter().nth_back(voters.saturating_sub(1));
        let (disk, name) = possible.filter(|it| it.0 > smallest.0).unwrap_or(smallest);
        (bytes > disk / 100 * FAMILY_PERCENT_MAX).then_some(name)
    }

    /// The map, unless placement is manual.
    pub fn followed_map(&self) -> Option<&ClusterMap> {
        self.map.as_deref().filter(|map| map.placement.follows_map())
    }

    /// The number of voters that `shard` should have.
    pub(super) fn wanted_voters(&self, shard: ShardId) -> usize {
        let configured = self.configured.get(&shard).map_or(0, Vec::len);
        let (Some(map), Some(Ok(reply))) = (self.followed_map(), self.shards.get(&shard)) else {
            return configured.max(self.map.as_ref().map_or(0, |map| map.replicas.into()));
        };
        let begun = reply.replacements.iter().filter(|it| member(reply, it.new).is_some());
        let replaced: Vec<_> = begun.filter_map(|it| member(reply, it.old)).collect();
        let staying = members(reply).filter(|it| !replaced.contains(it));
        let term = Term(reply.members.as_ref().map_or(0, |it| it.term));
        let copies = map.copies_of(shard).after(term, staying.map(|it| (node_of(it), it.voter)));
        map.wanted_voters(copies).max(configured)
    }

    pub(crate) fn map_node(&self, name: &str) -> Option<&MapNode> {
        self.map.as_ref()?.nodes.get(&name.parse::<NodeName>().ok()?)
    }

    /// The obstacles that waiting does not remove. The advice of a shard covers its silent nodes.
    pub fn blockers(&self) -> impl Iterator<Item = &PlanObstacle> {
        let all = self.plan.iter().flat_map(|plan| &plan.obstacles);
        all.filter(|it| it.needs_operator && it.kind.parse() != Ok(ObstacleKind::MayReturn))
    }
}

/// The nodes that should vote in a shard that the planner manages. The map cannot tell, because it
/// lags, and also lists the target of a move.
pub(super) fn intended_voters(reply: &v1::GetShardReply) -> Vec<String> {
    // A dead voter is removed before its successor votes.
    let vacant = reply.replacements.iter().filter(|it| member(reply, it.old).is_none());
    let successors = vacant.filter_map(|it| member(reply, it.new)).filter(|it| !it.voter);
    let voters = members(reply).filter(|it| it.voter);
    voters.chain(successors).map(|it| node_of(it).to_owned()).collect()
}

/// Auto-create and the default size, unless the `cluster.toml` of a node decides them.
pub fn volume_policy(map: &ClusterMap) -> Option<(bool, u64)> {
    let has_no_files = map.nodes.values().all(|node| node.flags.has_joined);
    has_no_files.then_some((map.policy.auto_create, map.policy.default_size))
}

pub async fn fetch_plan(cluster: &Cluster, time: Duration) -> Result<Plan, CallError> {
    let plan = cluster.get_plan(MAP_SHARD, time, v1::GetPlanRequest::default()).await?;
    let placement = match plan.placement() {
        v1::Placement::Unspecified | v1::Placement::Manual => Placement::Manual,
        v1::Placement::Auto => Placement::Auto,
        v1::Placement::Paused => Placement::Paused,
    };
    let (auto_create, default_size) = cluster.map().as_deref().and_then(volume_policy).unzip();
    Ok(Plan {
        map_version: plan.map_version,
        settings: ClusterSettings {
            placement,
            replace_after_seconds: plan.replace_after_ms / 1000,
            keep_deleted_seconds: plan.keep_deleted_ms / 1000,
            replicas: plan.replicas,
            auto_create,
            default_size,
            copy_rate: cluster.map().and_then(|map| map.copy_rate).map(u64::from),
        },
        actions: plan.actions.into_iter().map(action).collect(),
        obstacles: plan.obstacles.into_iter().map(obstacle).collect(),
    })
}

fn obstacle(mut wire: v1::PlanObstacle) -> PlanObstacle {
    if wire.cause.is_none() {
        read_earlier_release(&mut wire);
    }
    let v1::PlanObstacle {
        kind,
        shard,
        message,
        needs_operator,
        node,
        reason,
        cause,
        seconds_left,
    } = wire;
    PlanObstacle { kind, shard, message, needs_operator, node, reason, cause, seconds_left }
}

/// Fills the fields that a planner of an earlier release has only in its message.
fn read_earlier_release(wire: &mut v1::PlanObstacle) -> Option<()> {
    let rest = wire.message.strip_prefix(&format!("shard {} cannot ", wire.shard?))?;
    let (what, cause) = rest.split_once(", because ")?;
    if what != "change" {
        let (node, reason) =
            what.strip_prefix("leave node ")?.strip_suffix(')')?.split_once(" (")?;
        wire.node = Some(node.to_owned());
        wire.reason = Some(reason.to_owned());
    }
    wire.cause = Some(cause.to_owned());
    wire.seconds_left = cause.rsplit_once(", or wait ")?.1.strip_suffix(" s")?.parse().ok();
    Some(())
}

fn action(action: v1::PlannedAction) -> PlannedAction {
    let kind = match action.kind() {
        Kind::Move => "move",
        Kind::Add => "add",
        Kind::Cancel => "cancel",
        Kind::Transfer => "transfer",
        Kind::Split => "split",
        Kind::Unspecified => "other",
    };
    let v1::PlannedAction { shard, from, to, reason, bytes, is_running: running, .. } = action;
    PlannedAction { kind: kind.to_owned(), shard, from, to, reason, bytes, running }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The overview of a repair that replaces replica 3 by the learner 4.
    fn repair(voters: u64) -> Overview {
        let member = |id: u64| {
            let replica = Some(v1::ReplicaInfo { id, node: format!("n{id}"), ..<_>::default() });
            v1::Member { replica, voter: id != 4, active: true, ..<_>::default() }
        };
        let members = (1..=voters).chain([4]).map(member).collect();
        let reason = v1::MoveReason::Repair.into();
        let reply = v1::GetShardReply {
            members: Some(v1::MembersReply { members, leader: 1, ..<_>::default() }),
            replacements: vec![v1::Replacement { old: 3, new: 4, reason }],
            ..<_>::default()
        };
        let configured = [(MAP_SHARD, intended_voters(&reply))].into();
        Overview { configured, shards: [(MAP_SHARD, Ok(reply))].into(), ..Overview::default() }
    }

    #[test]
    fn a_move_shows_its_reason_and_degrades_its_shard_only_without_the_old_voter() {
        let operation = repair(3).running().remove(0);
        assert_eq!(operation.message, "the planner moves shard 0 from n3 to n4 (reason: repair)");
        let reason = |voters| repair(voters).health().shards.remove(0).reason;
        assert_eq!(reason(3), None);
        assert!(reason(2).unwrap().ends_with("the replica on n4 does not vote yet"));
    }
}
