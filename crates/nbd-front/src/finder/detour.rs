//! Routes through another node while the leader itself is unreachable. Pure: no clock, no I/O.
//!
//! The shard task asks every node that answers to forward the leader's own views. A node over which
//! they arrive has proved that it can forward, and that it reaches the leader. Nodes of earlier
//! releases send their own views instead, and are thus never chosen.

use std::time::Duration;

use nbd_model::ReplicaId;
use tokio::time::Instant;

use super::routes::{Routes, View};
use crate::route::Route;

/// How long the leader must be unreachable before other nodes are asked. A dead leader is replaced
/// sooner.
const DETOUR_AFTER: Duration = Duration::from_secs(1);

/// The nodes through which the unreachable leader of one shard can be reached.
#[derive(Debug, Default)]
pub(super) struct Detours {
    /// The unreachable leader, and when to ask other nodes.
    unreached: Option<(ReplicaId, Instant)>,
    is_due: bool,
    /// The addresses that forward the views of the serving leader. The first one is in use.
    working: Vec<String>,
}

impl Detours {
    /// Follows a change of `routes`, or the passing of time.
    pub(super) fn update(&mut self, routes: &Routes, now: Instant) {
        let leader = routes.route().leader.as_ref().filter(|_| !routes.is_confirmed());
        let leader = leader.map(|leader| leader.replica);
        if leader != self.leader() {
            self.unreached = leader.map(|leader| (leader, now + DETOUR_AFTER));
            self.working.clear();
        }
        self.is_due = self.unreached.is_some_and(|(_, due)| now >= due);
        self.working.retain(|address| self.is_due && routes.is_open(address));
    }

    /// When [`Self::update`] must be called, even if nothing changes.
    pub(super) fn next_update(&self) -> Option<Instant> {
        self.unreached.filter(|_| !self.is_due).map(|(_, due)| due)
    }

    /// Whether to ask the node at `address` for the leader's views.
    pub(super) fn should_ask(&self, routes: &Routes, address: &str) -> bool {
        self.is_due && routes.is_open(address)
    }

    /// Records a view that `address` has forwarded. `None` means that the stream was lost.
    pub(super) fn record(&mut self, address: &str, view: Option<&View>) {
        if !view.is_some_and(|view| view.serving && view.replica == self.leader()) {
            self.working.retain(|working| working != address);
        } else if self.working.iter().all(|working| working != address) {
            self.working.push(address.to_owned());
        }
    }

    /// The route of `routes`, through another node if that is necessary and possible.
    pub(super) fn route(&self, routes: &Routes) -> Route {
        let mut route = routes.route().clone();
        if let (Some(leader), Some(address)) = (&mut route.leader, self.working.first()) {
            (leader.grpc, leader.forwarded) = (address.clone(), true);
        }
        route
    }

    fn leader(&self) -> Option<ReplicaId> {
        self.unreached.map(|(leader, _)| leader)
    }
}

#[cfg(test)]
mod tests {
    use super::super::routes::tests::{address, routes, view};
    use super::*;

    /// The address of the route, and whether the node there forwards.
    fn target(detours: &Detours, routes: &Routes) -> (String, bool) {
        let leader = detours.route(routes).leader.unwrap();
        (leader.grpc, leader.forwarded)
    }

    #[test]
    fn a_node_that_forwards_the_leaders_views_is_used_until_the_leader_is_back() {
        let (mut routes, mut detours, start) = (routes(), Detours::default(), Instant::now());
        (1..=3).for_each(|n| routes.record_view(&address(n), view(n, 2, Some(3))));
        detours.update(&routes, start);
        assert_eq!(detours.next_update(), None);
        routes.lost(&address(3));
        detours.update(&routes, start);
        let due = detours.next_update().unwrap();
        assert!(due == start + DETOUR_AFTER && !detours.should_ask(&routes, &address(1)));
        detours.update(&routes, due);
        assert!(detours.should_ask(&routes, &address(1)) && detours.next_update().is_none());
        assert!(!detours.should_ask(&routes, &address(3)));

        // A node of an earlier release sends its own view.
        detours.record(&address(1), Some(&view(1, 2, Some(3))));
        assert_eq!(target(&detours, &routes), (address(3), false));
        for n in [2, 1, 2] {
            detours.record(&address(n), Some(&view(3, 2, Some(3))));
            assert_eq!(target(&detours, &routes), (address(2), true));
        }
        detours.record(&address(2), None);
        assert_eq!(target(&detours, &routes), (address(1), true));

        routes.record_view(&address(3), view(3, 2, Some(3)));
        detours.update(&routes, due);
        assert_eq!(target(&detours, &routes), (address(3), false));
        assert!(!detours.should_ask(&routes, &address(1)));
    }
}
