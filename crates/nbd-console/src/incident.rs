//! Folds a failure and the cluster's reactions into one row of a list of events.
//!
//! Events do not name their causes, so only their kinds, nodes and times decide.

use std::collections::BTreeMap;

use nbd_api::Event;
use nbd_model::EventKind;

/// The kinds about the life of one node.
const OF_NODE: [EventKind; 5] = [
    EventKind::NodeDown,
    EventKind::NodeUp,
    EventKind::NodeStopped,
    EventKind::NodeStarted,
    EventKind::NodeRemoved,
];

/// The kinds that join the latest incident of any node.
const REACTIONS: [EventKind; 7] = [
    EventKind::LeaderMissing,
    EventKind::LeaderChanged,
    EventKind::PlannerActed,
    EventKind::ResyncStarted,
    EventKind::ResyncEnded,
    EventKind::ReplicaAdded,
    EventKind::ReplicaRemoved,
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
        let is_down = self.first.kind.parse() == Ok(EventKind::NodeDown)
            && !self.later.iter().any(|it| is_among(it, &OF_NODE));
        let fits = match event.kind.parse() {
            Ok(EventKind::NodeUp | EventKind::NodeStarted | EventKind::NodeRemoved) => true,
            Ok(EventKind::WarningBegan) => is_down,
            Ok(EventKind::LeaderMissing) => event.kind == self.first.kind,
            _ => is_among(event, &REACTIONS),
        };
        is_recent && fits
    }
}

fn is_among(event: &Event, kinds: &[EventKind]) -> bool {
    event.kind.parse().is_ok_and(|kind| kinds.contains(&kind))
}

/// The newest `limit` rows. Both the events and the rows are ordered newest first.
pub(crate) fn fold(events: &[Event], limit: usize) -> Vec<EventRow<'_>> {
    let mut rows = Vec::<EventRow<'_>>::new();
    // The positions of the latest incident, and of the latest one of each node.
    let (mut latest, mut of_node) = (None::<usize>, BTreeMap::<Option<&str>, usize>::new());
    for event in events.iter().rev() {
        let node = event.node.as_deref();
        let incident =
            if is_among(event, &REACTIONS) { latest } else { of_node.get(&node).copied() };
        if let Some(at) = incident.filter(|at| rows[*at].takes(event)) {
            rows[at].later.push(event);
            continue;
        }
        if is_among(event, &OF_NODE) {
            of_node.insert(node, rows.len());
        }
        if is_among(event, &OF_NODE) || is_among(event, &REACTIONS) {
            latest = Some(rows.len());
        }
        rows.push(EventRow::single(event));
    }
    rows.into_iter().rev().take(limit).collect()
}
