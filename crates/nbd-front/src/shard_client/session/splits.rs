//! Moves a session to the new shard of a split, where it resumes as after a failover.

use nbd_model::ShardOrigin;
use tracing::info;

use super::{SessionClient, ShardClient};
use crate::route::Route;

impl SessionClient {
    /// Attaches to the shard that the last attempt has named. Returns `false` if it cannot.
    pub(super) fn follow_split(&mut self, to: ShardOrigin) -> bool {
        let Some(child) = self.shard.learn(to).then(|| self.shard.child(to)).flatten() else {
            return false;
        };
        info!(from = %to.parent, to = %to.shard, "a split has moved the volume");
        self.session.attach_failed(self.session.epoch(), None);
        self.use_shard(child);
        self.backoff.reset();
        self.attempt();
        true
    }

    /// Reads the route, and marks it as seen. Changes to the local replica once that exists.
    pub(super) fn current_route(&mut self) -> Route {
        let route = self.route.borrow_and_update().clone();
        // A replica that appears after this check changes the route, and so wakes the session.
        let Some(shard) = self.shard.with_new_replica() else { return route };
        self.use_shard(shard);
        self.route.borrow_and_update().clone()
    }

    pub(super) fn use_shard(&mut self, shard: ShardClient) {
        self.route = shard.route.clone();
        self.relay_demand = shard.spare_relays.demand();
        self.shard = shard;
        self.stalled = None;
        self.count_stall();
    }
}
