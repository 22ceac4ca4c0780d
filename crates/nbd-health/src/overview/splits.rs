//! The health of shards during a split.

use nbd_model::ShardId;

use super::Overview;
use crate::limits::{SHARD_START_MAX, SPLIT_OVERDUE};

impl Overview {
    /// Whether a split has only just created `shard`. Its replicas then start one by one, and its
    /// parent shows the health of their nodes.
    pub(super) fn is_starting(&self, shard: ShardId) -> bool {
        let young = self.new_shards.get(&shard).filter(|new| new.age < SHARD_START_MAX);
        young.is_some_and(|new| {
            let parent = self.shards.get(&new.parent).and_then(|reply| reply.as_ref().ok());
            // The split ends with the first majority, which can be before the last replica starts.
            let answers = self.shards.get(&shard).is_some_and(Result::is_ok);
            parent.is_some_and(|it| it.splitting_into == Some(shard.0))
                || (answers && new.is_witnessed)
        })
    }

    /// The old and the new shard of each split that should have ended.
    pub(super) fn overdue_splits(&self) -> impl Iterator<Item = (ShardId, ShardId)> {
        self.answering().filter_map(|(shard, reply)| {
            let new = ShardId(reply.splitting_into?);
            (self.new_shards.get(&new)?.age >= SPLIT_OVERDUE).then_some((shard, new))
        })
    }
}

#[cfg(test)]
mod tests {
    use nbd_api::HealthStatus;
    use std::time::Duration;

    use nbd_rpc::v1;

    use super::*;
    use crate::cluster::{CallError, NewShard};

    /// Shard 3 comes from shard 0, and does not answer.
    fn silent_child(splitting_into: Option<u32>, age: Duration) -> Overview {
        let (parent, shard) = (ShardId(0), ShardId(3));
        let reply = v1::GetShardReply { splitting_into, ..Default::default() };
        let silence = CallError::Unavailable { shard, reason: "not hosted".to_owned() };
        Overview {
            shards: [(parent, Ok(reply)), (shard, Err(silence))].into(),
            new_shards: [(shard, NewShard { parent, age, is_witnessed: true })].into(),
            ..Overview::default()
        }
    }

    #[test]
    fn a_new_shard_may_be_silent_only_at_the_start_of_its_split() {
        for (running, age, status, warnings) in [
            (Some(3), Duration::ZERO, HealthStatus::Ok, &[][..]),
            (None, Duration::ZERO, HealthStatus::Down, &[]),
            (Some(3), SHARD_START_MAX, HealthStatus::Down, &[]),
            (Some(3), SPLIT_OVERDUE, HealthStatus::Down, &["split_stuck"]),
        ] {
            let overview = silent_child(running, age);
            let health = overview.health();
            assert_eq!((health.status, overview.leaders().status), (status, status));
            assert_eq!(Vec::from_iter(health.warnings.iter().map(|it| &it.kind)), warnings);
        }
    }
}
