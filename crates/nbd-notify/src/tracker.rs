//! Decides when problems have begun or ended, and which of them belong into one message.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nbd_api::ClusterHealth;

use crate::journal::Journal;
use crate::problem::{Problem, ProblemId, problems};

/// A problem flaps once it has appeared this often, and has lasted [`FLAPPING_DELAYS`] in total.
/// It then counts as present until it is forgotten.
const FLAPPING_APPEARANCES: u32 = 5;
const FLAPPING_DELAYS: u32 = 4;

/// A problem is forgotten once it has been absent for this many delays.
const MEMORY_DELAYS: u32 = 10;

/// What a [`Journal`] lacks.
#[derive(Debug)]
pub struct Changes {
    /// Also the problems whose count or volumes have changed.
    pub(crate) begun: Vec<Problem>,
    pub(crate) ended: Vec<ProblemId>,
}

/// What one process has seen of the cluster's health.
#[derive(Debug)]
pub struct Tracker {
    delay: Duration,
    /// What messages call the machine of this process.
    machine: String,
    seen: BTreeMap<ProblemId, Seen>,
    /// Since when each open problem of the journal has certainly been absent.
    absent: BTreeMap<ProblemId, Instant>,
}

#[derive(Debug)]
struct Seen {
    problem: Problem,
    /// `None` while it is absent.
    since: Option<Instant>,
    count_since: Instant,
    last: Instant,
    appearances: u32,
    total: Duration,
}

impl Seen {
    const fn new(problem: Problem, now: Instant) -> Self {
        let total = Duration::ZERO;
        Self { problem, since: None, count_since: now, last: now, appearances: 0, total }
    }

    fn update(&mut self, problem: Problem, now: Instant) {
        if self.since.is_none() || !problem.has_extent_of(&self.problem) {
            self.count_since = now;
        }
        if self.since.is_some() {
            self.total += now - self.last;
        } else {
            self.since = Some(now);
            self.appearances += 1;
        }
        (self.problem, self.last) = (problem, now);
    }

    fn flaps(&self, delay: Duration) -> bool {
        self.appearances >= FLAPPING_APPEARANCES && self.total >= delay * FLAPPING_DELAYS
    }
}

impl Tracker {
    /// A problem begins once it has lasted for `delay`. It ends after an absence of half as long.
    #[must_use]
    pub const fn new(delay: Duration, machine: String) -> Self {
        Self { delay, machine, seen: BTreeMap::new(), absent: BTreeMap::new() }
    }

    /// The recent problems, with their latest texts.
    #[must_use]
    pub fn latest(&self) -> Vec<Problem> {
        self.seen.values().map(|seen| seen.problem.clone()).collect()
    }

    /// Takes a sample. Returns the changes that are due, each time until `journal` has them.
    pub fn observe(
        &mut self,
        health: &ClusterHealth,
        journal: &Journal,
        now: Instant,
    ) -> Option<Changes> {
        self.note_present(health, now);
        self.note_absent(health, journal, now);
        let unreported = self.unreported(health, journal, now);
        let absent = self.absent.iter().map(|(id, since)| (id.clone(), now - *since)).collect();
        let is_waiting = !unreported.is_empty();
        let begun = self.due_together(unreported, self.delay);
        let ended = self.due_together(absent, self.delay / 2);
        // An end waits for a problem that may follow from it, or it would say that all is well.
        let is_due = if is_waiting { !begun.is_empty() } else { !ended.is_empty() };
        is_due.then_some(Changes { begun, ended })
    }

    fn note_present(&mut self, health: &ClusterHealth, now: Instant) {
        let (present, memory) = (problems(health, &self.machine), self.delay * MEMORY_DELAYS);
        self.seen.retain(|id, seen| {
            seen.since = seen.since.filter(|_| present.contains_key(id));
            if seen.since.is_some_and(|since| now - since > memory) {
                seen.appearances = 1;
            }
            seen.since.is_some() || now - seen.last < memory
        });
        for (id, problem) in present {
            let seen = self.seen.entry(id).or_insert_with(|| Seen::new(problem.clone(), now));
            seen.update(problem, now);
        }
    }

    fn note_absent(&mut self, health: &ClusterHealth, journal: &Journal, now: Instant) {
        let before = std::mem::take(&mut self.absent);
        for Problem { id, .. } in journal.open() {
            let stays = |seen: &Seen| seen.since.is_some() || seen.flaps(self.delay);
            if !self.seen.get(id).is_some_and(stays) && !id.may_be_hidden(health) {
                self.absent.insert(id.clone(), before.get(id).copied().unwrap_or(now));
            }
        }
    }

    /// The present problems that `journal` lacks or has with another extent, and their ages.
    fn unreported(
        &self,
        health: &ClusterHealth,
        journal: &Journal,
        now: Instant,
    ) -> Vec<(Problem, Duration)> {
        let with_age = |seen: &Seen| {
            let (Problem { id, count, .. }, since) = (&seen.problem, seen.since?);
            let age = match journal.open().find(|open| open.id == *id) {
                Some(open) if seen.problem.has_extent_of(open) => return None,
                Some(open) if *count < open.count && id.may_be_hidden(health) => return None,
                Some(_) => now - seen.count_since,
                None if !journal.has_room_for(id) => return None,
                None if seen.flaps(self.delay) => seen.total,
                None => now - since,
            };
            Some((seen.problem.clone(), age))
        };
        self.seen.values().filter_map(with_age).collect()
    }

    /// The effects of one cause appear some seconds apart. So the oldest change waits a little for
    /// the others to reach the `needed` age, and then takes along all but the youngest.
    fn due_together<T>(&self, changes: Vec<(T, Duration)>, needed: Duration) -> Vec<T> {
        let is_due = changes.iter().all(|(_, age)| *age >= needed)
            || changes.iter().any(|(_, age)| *age >= needed + self.delay / 3);
        let due = changes.into_iter().filter(|(_, age)| is_due && *age >= needed / 3);
        due.map(|(change, _)| change).collect()
    }
}
