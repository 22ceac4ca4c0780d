//! Counts the copies of a shard, and says what the planner does about the lost ones.

use nbd_api::{Member, PlannedAction, RepairState, ShardCopies};
use nbd_model::cluster_map::REPLACE_CORDONED_AFTER;
use nbd_model::{MoveReason, ObstacleKind, Placement, ShardId};
use nbd_service::HumanDuration;

use super::Overview;
use super::majority::voters;

impl Overview {
    pub(super) fn shard_copies(&self, shard: ShardId, members: &[Member]) -> ShardCopies {
        let works = |it: &&Member| it.alive && !it.stalled && !it.diverged && it.resync.is_none();
        let working = voters(members).filter(works).count();
        // At the end of a move, the old and the new replica both work for a moment.
        ShardCopies { working, wanted: self.wanted_voters(shard).max(working) }
    }

    /// `None` if the shard has lost no replica.
    pub(super) fn repair(&self, shard: ShardId, members: &[Member]) -> Option<RepairState> {
        let down = self.down_nodes(shard);
        let is_repair = |it: &PlannedAction| {
            it.shard == shard.0 && it.running && it.reason == MoveReason::Repair.as_str()
        };
        if self.plan.iter().flat_map(|plan| &plan.actions).any(is_repair) {
            return Some(RepairState::Running);
        }
        // The leader may well hear from a node that this control API cannot reach.
        let copies = self.shard_copies(shard, members);
        let is_complete = copies.working >= copies.wanted && voters(members).all(|it| it.alive);
        if is_complete || (down.is_empty() && !members.iter().any(|it| is_lost(it, &down))) {
            return None;
        }
        Some(if self.map.as_ref().is_none_or(|map| map.placement != Placement::Auto) {
            RepairState::NotAutomatic
        } else if self.is_whole && !self.has_spare_node(members, &down) {
            RepairState::NeedsMachine
        } else {
            RepairState::Waiting
        })
    }

    /// A new planner begins its wait again, so only the plan has this time.
    pub(super) fn repair_in_seconds(&self, shard: ShardId) -> Option<u64> {
        let obstacles = self.plan.iter().flat_map(|plan| &plan.obstacles);
        obstacles.filter(|it| it.shard == Some(shard.0)).filter_map(|it| it.seconds_left).min()
    }

    /// Gives the plan the advice of health where a repair needs a machine. The planner finds that
    /// out only after its wait.
    pub fn explain_plan(&mut self) {
        let Some(mut plan) = self.plan.clone() else { return };
        for obstacle in &mut plan.obstacles {
            if obstacle.kind.parse() == Ok(ObstacleKind::MayReturn)
                && let (Some(shard), Some(node)) = (obstacle.shard.map(ShardId), &obstacle.node)
                && let Some(Ok(view)) = self.shard(shard)
                && self.repair(shard, &view.members) == Some(RepairState::NeedsMachine)
            {
                let remedy = self.remedy_for_loss(shard, &view.members, &self.down_nodes(shard));
                let cause = format!("no other node can take over: start {node}, or {remedy}");
                let reason = MoveReason::Repair.as_str();
                obstacle.message =
                    format!("shard {shard} cannot leave node {node} ({reason}), because {cause}");
                (obstacle.cause, obstacle.needs_operator) = (Some(cause), true);
            }
        }
        self.plan = Some(plan);
    }

    /// What helps if the nodes that are `down` do not return.
    pub(super) fn remedy_for_loss(
        &self,
        shard: ShardId,
        members: &[Member],
        down: &[&str],
    ) -> String {
        let Some(map) = self.map.as_ref().filter(|map| map.placement == Placement::Auto) else {
            return "replace a lost replica with `nbdctl shard replace`".to_owned();
        };
        if self.repair(shard, members) == Some(RepairState::NeedsMachine) {
            let is_member =
                |name: &str| down.contains(&name) || members.iter().any(|it| it.node == name);
            let is_off = |name: &str| self.disk_outage(name).is_some_and(|it| it.is_machine_down);
            let has_member = |name: &str| {
                let machine = self.machines.machine_of(name).unwrap_or(name);
                self.machines.nodes_of(machine).into_iter().any(is_member)
            };
            // Such a disk returns only with its machine, which makes the repair needless.
            let is_spare = |it: &&str| !(is_member(it) || is_off(it) && has_member(it));
            if let Some(idle) = self.in_free_zones(members, down).into_iter().find(is_spare) {
                let how = if self.answers(idle) { "uncordon" } else { "start" };
                return format!("{how} {idle}, because a repair needs one more machine");
            }
            let is_set_up = self.access.as_ref().is_some_and(|it| !it.machines.is_empty());
            let how = if is_set_up { "run `nbdctl invite machine`" } else { "join a further node" };
            return format!("{how}, because a repair needs one more machine");
        }
        let mut wait = map.replace_after;
        if down.iter().any(|node| self.is_cordoned_somewhere(node)) {
            wait = wait.max(REPLACE_CORDONED_AFTER);
        }
        format!(
            "the planner tries a repair after {} of silence (see `nbdctl cluster plan`)",
            HumanDuration::new(wait)
        )
    }

    /// The planner looks for a target only after its wait, so the plan cannot tell this earlier.
    fn has_spare_node(&self, members: &[Member], down: &[&str]) -> bool {
        let mut candidates = self.in_free_zones(members, down).into_iter();
        candidates.any(|name| self.answers(name) && !self.is_cordoned(name))
    }

    /// The nodes that stay in the cluster, and whose zone has no working member.
    fn in_free_zones(&self, members: &[Member], down: &[&str]) -> Vec<&str> {
        let staying = members.iter().filter(|it| !is_lost(it, down));
        let taken = Vec::from_iter(staying.filter_map(|it| Some(&self.map_node(&it.node)?.zone)));
        let nodes = self.map.iter().flat_map(|map| &map.nodes);
        let free = nodes.filter(|(_, node)| !node.is_leaving && !taken.contains(&&node.zone));
        free.map(|(name, _)| name.as_str()).collect()
    }

    fn answers(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|view| view.answer.is_ok())
    }
}

fn is_lost(member: &Member, down: &[&str]) -> bool {
    !member.alive || down.contains(&member.node.as_str())
}

#[cfg(test)]
mod tests {
    use nbd_api::{HealthStatus, ShardHealth};
    use nbd_model::{ClusterMap, MapNode, NodeFlags, ReplicaAddresses};
    use nbd_rpc::v1;

    use super::*;
    use crate::overview::NodeView;

    /// Shard 0 is on the first three nodes, of which `n0` is silent. Each letter is a zone.
    /// A node with a capital letter is silent too.
    fn health(zones: &str, placement: Placement, leader_hears_n0: bool) -> ShardHealth {
        let mut map = ClusterMap { placement, replicas: 3, ..ClusterMap::default() };
        let mut overview = Overview { is_whole: true, ..Overview::default() };
        let mut members = Vec::new();
        for (id, zone) in (0..).zip(zones.chars()) {
            let node = format!("n{id}");
            let [nbd, grpc, http] = [1, 2, 3].map(|port| format!("{node}:{port}"));
            let reply = v1::GetNodeReply { writable_bytes: 1 << 40, ..<_>::default() };
            let answer =
                Some(reply).filter(|_| id > 0 && zone.is_lowercase()).ok_or_else(String::new);
            let view = NodeView { grpc: grpc.clone(), answer, clock: None, denial: None };
            overview.nodes.insert(node.clone(), view);
            let entry = MapNode {
                directory: 1,
                addresses: ReplicaAddresses { nbd, grpc, http },
                zone: zone.to_ascii_lowercase().to_string().parse().unwrap(),
                is_leaving: false,
                flags: NodeFlags::default(),
            };
            map.nodes.insert(node.parse().unwrap(), entry);
            let replica = Some(v1::ReplicaInfo { id: id + 1, node, ..<_>::default() });
            let active = id > 0 || leader_hears_n0;
            members.push(v1::Member { replica, voter: true, active, ..<_>::default() });
        }
        members.truncate(3);
        let members = Some(v1::MembersReply { members, leader: 2, ..<_>::default() });
        overview.shards.insert(ShardId(0), Ok(v1::GetShardReply { members, ..<_>::default() }));
        overview.configured.insert(ShardId(0), ["n0", "n1", "n2"].map(str::to_owned).into());
        overview.map = Some(map.into());
        overview.health().shards.remove(0)
    }

    #[test]
    fn a_replica_that_only_the_control_api_misses_needs_no_repair() {
        assert_eq!(health("abc", Placement::Auto, true).repair, None);
    }

    #[test]
    fn health_promises_only_a_repair_that_can_start() {
        for (zones, placement, repair, advice) in [
            ("abc", Placement::Auto, RepairState::NeedsMachine, "needs one more machine"),
            ("abcb", Placement::Auto, RepairState::NeedsMachine, "needs one more machine"),
            ("abcB", Placement::Auto, RepairState::NeedsMachine, "or join a further node"),
            ("abcD", Placement::Auto, RepairState::NeedsMachine, "or start n3, because"),
            ("abca", Placement::Auto, RepairState::Waiting, "the planner tries a repair"),
            ("abcd", Placement::Auto, RepairState::Waiting, "the planner tries a repair"),
            ("abcd", Placement::Paused, RepairState::NotAutomatic, "nbdctl shard replace"),
        ] {
            let health = health(zones, placement, false);
            assert_eq!(health.status, HealthStatus::Degraded);
            assert_eq!(health.copies, Some(ShardCopies { working: 2, wanted: 3 }));
            assert_eq!(health.repair, Some(repair), "{zones}");
            assert!(health.advice.as_ref().unwrap().contains(advice), "{health:?}");
        }
    }
}
