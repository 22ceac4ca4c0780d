//! Folds a failure and the cluster's reactions into one row of a list of events.
//!
//! Events do not name their causes, so only their kinds and times decide.

use nbd_api::Event;

/// The kinds that always begin a row.
const CAUSES: [&str; 2] = ["node_down", "node_stopped"];

/// The kinds that join the latest incident.
const REACTIONS: [&str; 10] = [
    "node_up",
    "node_started",
    "node_removed",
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

    /// A row never hides a warning of another kind than the one that it shows.
    fn takes(&self, event: &Event) -> bool {
        let last = self.later.last().unwrap_or(&self.first);
        event.time.duration_since(last.time).as_secs() <= PAUSE_SECONDS_MAX
            && (!event.warning || event.kind == self.first.kind)
    }
}

/// The newest `limit` rows. Both the events and the rows are ordered newest first.
pub(crate) fn fold(events: &[Event], limit: usize) -> Vec<EventRow<'_>> {
    let (mut rows, mut latest) = (Vec::<EventRow<'_>>::new(), None::<usize>);
    for event in events.iter().rev() {
        let is_reaction = REACTIONS.contains(&event.kind.as_str());
        if let Some(at) = latest.filter(|at| is_reaction && rows[*at].takes(event)) {
            rows[at].later.push(event);
            continue;
        }
        if is_reaction || CAUSES.contains(&event.kind.as_str()) {
            latest = Some(rows.len());
        }
        rows.push(EventRow::single(event));
    }
    rows.into_iter().rev().take(limit).collect()
}
