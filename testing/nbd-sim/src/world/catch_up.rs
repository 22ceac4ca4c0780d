//! Checks that a lagging replica catches up while clients write, and then has the right data.

use nbd_model::ShardId;

use super::World;
use super::phases::Phase;

impl World {
    /// Whether any replica is in a resync.
    pub(super) fn is_any_copying(&self) -> bool {
        let running = self.nodes.iter().filter_map(|node| node.running.as_ref());
        running.flat_map(|running| running.groups.values()).any(|group| group.resync.is_some())
    }

    /// Whether clients make only small writes. This imitates the leader's write throttle, without
    /// which large writes can outrun a resync for good.
    pub(super) fn is_throttled(&self) -> bool {
        let running = self.nodes.iter().filter_map(|node| node.running.as_ref());
        let mut groups = running.flat_map(|running| running.groups.values());
        matches!(self.phase, Phase::CatchingUp { .. })
            && groups.any(|group| group.resync.as_ref().is_some_and(|resync| resync.is_stagnant))
    }

    pub(super) fn begin_catching_up(&mut self) {
        let shards = (0..self.profile.shards).map(ShardId);
        self.catch_up_to = shards.map(|shard| (shard, self.ledger.last(shard))).collect();
        self.phase = Phase::CatchingUp { since: self.schedule.now() };
    }

    /// A node that is not a voter yet, or has not applied a new entry from its own log. A snapshot
    /// does not count, because a replica that only installs snapshots stores no write in time.
    pub(super) fn lagging_node(&self) -> Option<usize> {
        (0..self.nodes.len()).find(|n| {
            let follows_log = self.catch_up_to.iter().all(|(shard, last)| {
                let group = self.nodes[*n].group(*shard);
                group.is_some_and(|group| group.replica.applied() > group.log_start.max(*last))
            });
            !follows_log || !self.is_healthy_member(*n)
        })
    }

    /// Checks the data of a replica as soon as it is up to date after a resync. It could lead from
    /// now on, and later writes could hide wrong data from the final checks.
    pub(super) fn check_copied_data(&mut self, n: usize, shard: ShardId) {
        let node = &self.nodes[n];
        let Some(group) = node.group(shard).filter(|_| node.unchecked.contains(&shard)) else {
            return;
        };
        if group.replica.applied() != self.ledger.last(shard) || group.replica.is_installing() {
            return;
        }
        self.nodes[n].unchecked.remove(&shard);
        self.check_during_faults(n, shard, "replicas checked after a resync");
    }
}
