//! Decides which machines are lost, and to which machine a writer belongs. It does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use nbd_api::Writer;
use nbd_api::device::machine_mark;

use crate::objects::Machine;

/// The service may have been on the lost machine. So at its start, it believes Kubernetes about
/// this much of a past outage. The limit bounds the effect of a wrong clock.
const CREDIT_MAX: Duration = Duration::from_secs(30);

/// How long a deleted machine counts as lost. Kubernetes removes its pods within about a minute.
const DELETED_KEPT_FOR: Duration = Duration::from_mins(10);

/// Measures how long each machine has not been ready.
pub(crate) struct Outages {
    lost_after: Duration,
    machines: BTreeMap<String, Seen>,
}

struct Seen {
    changed_at: Option<Timestamp>,
    unready_for: Option<Duration>,
    deleted_for: Duration,
}

impl Outages {
    pub(crate) const fn new(lost_after: Duration) -> Self {
        Self { lost_after, machines: BTreeMap::new() }
    }

    /// `passed` is the time since the previous list, or zero if that one has failed.
    pub(crate) fn observe(&mut self, machines: &[Machine], passed: Duration, now: Timestamp) {
        let mut before = std::mem::take(&mut self.machines);
        let is_start = before.is_empty();
        let longer = |seen: &Seen| seen.unready_for.map_or(Duration::ZERO, |time| time + passed);
        for machine in machines {
            let changed_at = machine.status.changed_at();
            let time = match (before.remove(&machine.metadata.name), changed_at) {
                (Some(seen), _) if seen.changed_at == changed_at => longer(&seen),
                (None, Some(since)) if is_start => {
                    let age = Duration::try_from(now.duration_since(since)).unwrap_or_default();
                    age.min(CREDIT_MAX).min(self.lost_after * 2 / 3)
                }
                _ => Duration::ZERO,
            };
            let unready_for = (!machine.status.is_ready()).then_some(time);
            let seen = Seen { changed_at, unready_for, deleted_for: Duration::ZERO };
            self.machines.insert(machine.metadata.name.clone(), seen);
        }
        for (name, seen) in before {
            let (unready_for, deleted_for) = (Some(longer(&seen)), seen.deleted_for + passed);
            if deleted_for < self.lost_after + DELETED_KEPT_FOR {
                self.machines.insert(name, Seen { unready_for, deleted_for, ..seen });
            }
        }
        if are_most_unready(machines) {
            // After a general outage, the last machines get their full time to return.
            self.machines.values_mut().for_each(|seen| seen.unready_for = None);
        }
    }

    pub(crate) fn is_lost(&self, machine: &str) -> bool {
        self.machines.get(machine).is_some_and(|seen| seen.unready_for >= Some(self.lost_after))
    }

    /// All machines, including recently deleted ones.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.machines.keys().map(String::as_str)
    }
}

/// The fault is then probably in Kubernetes or in the network, and deletions would make it worse.
pub(crate) fn are_most_unready(machines: &[Machine]) -> bool {
    let ready = machines.iter().filter(|it| it.status.is_ready()).count();
    ready == 0 || ready * 2 < machines.len()
}

pub(crate) fn is_ready(machines: &[Machine], name: &str) -> bool {
    machines.iter().any(|it| it.metadata.name == name && it.status.is_ready())
}

pub(crate) fn has_mark(writer: &Writer, machine: &str) -> bool {
    writer.id.as_ref().is_some_and(|id| id.starts_with(&machine_mark(machine)))
}

pub(crate) const fn is_alive(writer: &Writer) -> bool {
    writer.held && !writer.silent
}
