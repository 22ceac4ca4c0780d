//! The summary of a chaos run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use nbd_testkit::load::{FinishedLoad, Stall};

use super::FaultRecord;
use super::kind::FaultKind;

/// Counters and client stall times. Displays as a table.
#[derive(Debug, Clone)]
pub struct Report {
    /// Requests answered.
    pub operations: u64,
    /// Requests that were never answered because their connection was lost.
    pub lost: u64,
    /// Operations on the shared region that were checked for linearizability.
    pub checked: usize,
    pub faults: usize,
    /// Longest time that a shard was without a leader although a majority was healthy.
    pub leaderless: Duration,
    reconnects: u64,
    /// The key is: whether a second node failed, the kind of fault, and whether it hit a leader.
    rows: BTreeMap<(bool, FaultKind, bool), Row>,
}

#[derive(Debug, Clone, Default)]
struct Row {
    /// For each fault, the longest stall of a client that was not attached to a victim. Sorted.
    stalls: Vec<Duration>,
    /// For each fault, the time from its end until all clients received replies. Sorted.
    recoveries: Vec<Duration>,
}

impl Report {
    pub(super) fn new(
        events: &[FaultRecord],
        finished: &[FinishedLoad],
        checked: usize,
        leaderless: Duration,
    ) -> Self {
        let mut rows: BTreeMap<(bool, FaultKind, bool), Row> = BTreeMap::new();
        for (index, event) in events.iter().enumerate() {
            let next = events.get(index + 1).map(|next| next.begin);
            let within = |stall: &&Stall| {
                stall.end >= event.begin && next.is_none_or(|next| stall.end < next)
            };
            let bystander =
                |stall: &&Stall| !stall.reconnected && !event.victims.contains(&stall.node);
            let stalls = finished.iter().flat_map(|load| &load.stalls);
            let stalls = stalls.filter(within).filter(bystander);
            let row = rows.entry((event.second, event.kind, event.leader)).or_default();
            row.stalls.push(stalls.map(Stall::length).max().unwrap_or_default());
            row.recoveries.push(event.recovery);
        }
        for row in rows.values_mut() {
            row.stalls.sort_unstable();
            row.recoveries.sort_unstable();
        }
        let sum = |count: fn(&FinishedLoad) -> u64| finished.iter().map(count).sum();
        Self {
            operations: sum(|load| load.operations),
            lost: sum(|load| load.lost),
            checked,
            faults: events.len(),
            leaderless,
            reconnects: sum(|load| load.reconnects),
            rows,
        }
    }
}

/// The nearest-rank percentile of sorted values.
fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    let index = (sorted.len() * percent).div_ceil(100);
    sorted.get(index.saturating_sub(1)).copied().unwrap_or_default()
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operations, lost, checked, faults, leaderless, reconnects, rows } = self;
        writeln!(
            f,
            "{faults} faults, {operations} requests answered, {lost} lost with their connection, \
             {reconnects} reconnections, {checked} operations in histories"
        )?;
        let leaderless = leaderless.as_millis();
        writeln!(f, "longest time without a leader while a majority was healthy: {leaderless} ms")?;
        writeln!(f, "{:<28}{:>6}{:>42}{:>16}", "", "", "longest stall of other clients, ms", "")?;
        writeln!(
            f,
            "{:<28}{:>6}{:>14}{:>14}{:>14}{:>16}",
            "fault", "count", "p50", "p99", "max", "recovery max"
        )?;
        for ((second, kind, leader), Row { stalls, recoveries }) in rows {
            let second = if *second { " + one" } else { "" };
            let name = format!("{kind}{}{second}", kind.role(*leader));
            let ms = |time: Duration| time.as_millis();
            writeln!(
                f,
                "{name:<28}{:>6}{:>14}{:>14}{:>14}{:>16}",
                stalls.len(),
                ms(percentile(stalls, 50)),
                ms(percentile(stalls, 99)),
                ms(percentile(stalls, 100)),
                ms(percentile(recoveries, 100)),
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let values: Vec<_> = (1..=10).map(Duration::from_millis).collect();
        assert_eq!(percentile(&values, 50), Duration::from_millis(5));
        assert_eq!(percentile(&values, 99), Duration::from_millis(10));
        assert_eq!(percentile(&[], 50), Duration::ZERO);
    }
}
