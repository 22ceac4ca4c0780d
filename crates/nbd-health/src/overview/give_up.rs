//! Decides whether the volumes of a shard may be given up, and where the shard begins again.

use std::cmp::Reverse;

use nbd_api::PlanObstacle;
use nbd_model::{FormatLevel, ObstacleKind, ShardId, Term};
use nbd_rpc::v1;
use nbd_rpc::v1::status_reply::Role;

use super::Overview;
use crate::cluster::map::MAP_SHARD;

impl Overview {
    /// The request that gives `shard` up, or else the reason against it with its remedy.
    pub fn check_give_up(&self, shard: ShardId) -> Result<v1::GiveUpRequest, String> {
        let manual = "placement is manual: see \"Giving up data\" in RECOVERY.md";
        let map = self.followed_map().ok_or(manual)?;
        let is_down = |shard: ShardId| self.missing().contains(&shard.0);
        if !is_down(shard) {
            return Err("it has a leader".to_owned());
        }
        if shard != MAP_SHARD && is_down(MAP_SHARD) {
            return Err("shard 0 is down: start, recover or give up that shard first".to_owned());
        }
        if !self.can_give_up() {
            let needed = FormatLevel::HEALING;
            return Err(format!("this needs format level {needed}: restore into a new cluster"));
        }
        // A new shard has the number of its parent before the map records it.
        let ancestors = std::iter::successors(Some(shard), |it| Some(map.origins.get(it)?.parent));
        let mut recovery = ancestors.map(|it| map.copies_of(it).recovery).max().unwrap_or(0);
        for node in self.nodes.keys() {
            let Some(status) = self.replica_status(node, shard) else { continue };
            let votes = matches!(status.role(), Role::Leader | Role::Follower | Role::Candidate);
            let is_old = map.supersedes(shard, Term(status.term));
            if votes && status.applied > 0 && !is_old {
                return Err(format!(
                    "{node} has its data: start the other voters, or stop {node} and run `nbdctl \
                     recover` there"
                ));
            }
            recovery = recovery.max(Term(status.term).recovery());
        }
        let is_missed = |it: &PlanObstacle| {
            it.kind.parse() == Ok(ObstacleKind::NoMajority) && it.shard == Some(shard.0)
        };
        if shard != MAP_SHARD && !self.plan.iter().flat_map(|plan| &plan.obstacles).any(is_missed) {
            return Err("the planner does not miss it yet: try again in 15 s".to_owned());
        }
        let known_recovery = recovery.try_into().map_err(|_| "its recovery number is invalid")?;
        Ok(v1::GiveUpRequest { known_recovery, ..Default::default() })
    }

    /// Whether the placement and the known format levels allow a give-up.
    pub(super) fn can_give_up(&self) -> bool {
        let levels = self.answering().map(|(_, shard)| shard.format_level);
        let mut levels = levels.chain(self.reports().map(|(_, node)| node.level_max));
        self.followed_map().is_some() && levels.all(|it| it >= FormatLevel::HEALING.get())
    }

    /// The names and gRPC addresses of the nodes that could take an only copy, best first.
    pub fn first_hosts(&self, shard: ShardId) -> Vec<(&str, &str)> {
        let mut nodes: Vec<_> = self.reports().collect();
        nodes.sort_by_cached_key(|(name, reply)| {
            let is_leaving = self.map_node(name).is_none_or(|node| node.is_leaving);
            let has_old_data = self.replica_status(name, shard).is_some_and(|it| it.applied > 0);
            (
                has_old_data,
                is_leaving,
                self.is_cordoned_somewhere(name),
                Reverse(reply.writable_bytes),
            )
        });
        nodes.into_iter().map(|(name, _)| (name, self.nodes[name].grpc.as_str())).collect()
    }
}

#[cfg(test)]
mod tests {
    use nbd_api::{ClusterSettings, Plan};
    use nbd_model::{ClusterMap, Placement};

    use super::*;
    use crate::cluster::CallError;

    const LOST: ShardId = ShardId(1);

    /// Shard 0 answers at `level`, and the planner reports the shard `missed`.
    fn outage(level: FormatLevel, missed: u32) -> Overview {
        let reply = v1::GetShardReply { format_level: level.get(), ..<_>::default() };
        let silence = CallError::Unavailable { shard: LOST, reason: String::new() };
        let (kind, message) = ("no_majority".to_owned(), String::new());
        let obstacle = PlanObstacle {
            kind,
            shard: Some(missed),
            message,
            needs_operator: true,
            ..PlanObstacle::default()
        };
        let settings = ClusterSettings {
            placement: nbd_api::Placement::Auto,
            replace_after_seconds: 0,
            keep_deleted_seconds: 0,
            replicas: 0,
            auto_create: None,
            default_size: None,
            copy_rate: None,
        };
        let (actions, obstacles) = (Vec::new(), vec![obstacle]);
        Overview {
            shards: [(MAP_SHARD, Ok(reply)), (LOST, Err(silence))].into(),
            map: Some(ClusterMap { placement: Placement::Auto, ..<_>::default() }.into()),
            plan: Some(Plan { map_version: 1, settings, actions, obstacles }),
            ..Overview::default()
        }
    }

    #[test]
    fn the_planner_must_miss_the_shard_too() {
        assert!(outage(FormatLevel::HEALING, LOST.0).check_give_up(LOST).is_ok());
        let refusal = outage(FormatLevel::HEALING, 2).check_give_up(LOST).unwrap_err();
        assert!(refusal.starts_with("the planner does not miss it"), "{refusal}");
    }

    #[test]
    fn health_advises_a_give_up_only_where_it_works() {
        for (level, works) in [(FormatLevel::GROWTH, false), (FormatLevel::HEALING, true)] {
            let overview = outage(level, LOST.0);
            assert_eq!(overview.check_give_up(LOST).is_ok(), works);
            assert_eq!(overview.advice_without_majority(LOST).contains("give-up"), works);
        }
    }
}
