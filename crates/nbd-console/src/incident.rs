//! Folds a failure and the cluster's reactions into one row of a list of events.
//!
//! Events do not name their causes, so only their kinds, nodes and times decide.

use std::collections::BTreeMap;

use nbd_api::Event;

/// The kinds about the life of one node.
const OF_NODE: [&str; 5] = ["node_down", "node_up", "node_stopped", "node_started", "node_removed"];

/// The kinds that join the latest incident of any node.
const REACTIONS: [&str; 7] = [
    "leader_missing",
    "leader_changed",
    "planner_acted",
    "resync_started",
    "resync_ended",
    "replica_added",
    "replica_removed",
];

/// A longer pause ends an incident. By default, a repair starts 10 minutes after the failure.
const PAUSE_SECONDS_MAX: i64 = 15 * 60;

pub(crate) struct EventRow<'a> {
    pub(crate) first: &'a Event,
    /// Oldest first.
    pub(crate) later: Vec<&'a Event>,
}

impl<'a> EventRow<'a> {
    pub(crate) const fn single(first: &'a Event) -> Self {
        Self { first, later: Vec::new() }
    }

    /// A row hides only the warnings that its first event explains.
    fn takes(&self, event: &Event) -> bool {
        let last = self.later.last().unwrap_or(&self.first);
        let is_recent = event.time.duration_since(last.time).as_secs() <= PAUSE_SECONDS_MAX;
        let is_down = self.first.kind == "node_down"
            && !self.later.iter().any(|it| OF_NODE.contains(&it.kind.as_str()));
        let fits = match event.kind.as_str() {
            "node_up" | "node_started" | "node_removed" => true,
            "warning_began" => is_down,
            "leader_missing" => event.kind == self.first.kind,
            kind => REACTIONS.contains(&kind),
        };
        is_recent && fits
    }
}

/// The newest `limit` rows. Both the events and the rows are ordered newest first.
pub(crate) fn fold(events: &[Event], limit: usize) -> Vec<EventRow<'_>> {
    let mut rows = Vec::<EventRow<'_>>::new();
    // The positions of the latest incident, and of the latest one of each node.
    let (mut latest, mut of_node) = (None::<usize>, BTreeMap::<Option<&str>, usize>::new());
    for event in events.iter().rev() {
        let (kind, node) = (event.kind.as_str(), event.node.as_deref());
        let incident = if REACTIONS.contains(&kind) { latest } else { of_node.get(&node).copied() };
        if let Some(at) = incident.filter(|at| rows[*at].takes(event)) {
            rows[at].later.push(event);
            continue;
        }
        if OF_NODE.contains(&kind) {
            of_node.insert(node, rows.len());
        }
        if OF_NODE.contains(&kind) || REACTIONS.contains(&kind) {
            latest = Some(rows.len());
        }
        rows.push(EventRow::single(event));
    }
    rows.into_iter().rev().take(limit).collect()
}
