//! The recent problems of a cluster, and how far each receiver has been told of them.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use nbd_api::WarningKind;
use nbd_api::receiver::Delivery;
use nbd_api::text::clipped;
use serde::{Deserialize, Serialize};

use crate::destination::ERROR_BYTES_MAX;
use crate::message::{Item, Kind, Message, State};
use crate::problem::{Problem, ProblemId};
use crate::tracker::Changes;

/// Further warnings wait for room. The status of shards always has room.
const ENTRIES_MAX: usize = 30;
const REMINDER_INTERVAL: SignedDuration = SignedDuration::from_hours(24);

/// What the control APIs share, so that each can continue the work of another.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Journal {
    /// Counts the changes of entries.
    revision: u64,
    /// One for each ID. An ended problem stays until its room is needed.
    entries: Vec<Entry>,
    receivers: BTreeMap<String, Told>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    problem: Problem,
    /// The revision of its last change.
    revision: u64,
    first_reported: Timestamp,
    has_ended: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Told {
    revision: u64,
    /// When the receiver has last accepted a message about problems.
    time: Option<Timestamp>,
    delivery: Option<Delivery>,
}

impl Journal {
    /// With 16 receivers, its JSON is never longer.
    pub const BYTES_MAX: usize = 44 << 10;

    /// The problems that have begun, and not ended.
    pub fn open(&self) -> impl Iterator<Item = &Problem> {
        self.entries.iter().filter(|entry| !entry.has_ended).map(|entry| &entry.problem)
    }

    pub(crate) fn has_room_for(&self, id: &ProblemId) -> bool {
        id.is_status() || self.open().count() < ENTRIES_MAX
    }

    /// Applying the same changes again has no effect.
    pub fn apply(&mut self, changes: &Changes, now: Timestamp) {
        for entry in &mut self.entries {
            if !entry.has_ended && changes.ended.contains(&entry.problem.id) {
                self.revision += 1;
                (entry.has_ended, entry.revision) = (true, self.revision);
            }
        }
        for problem in &changes.begun {
            if !self.open().any(|open| open.id == problem.id && open.count == problem.count) {
                self.begin(problem.clone(), now);
            }
        }
    }

    fn begin(&mut self, problem: Problem, first_reported: Timestamp) {
        let count = self.entries.len();
        self.entries.retain(|entry| entry.problem.id != problem.id);
        if self.entries.len() == count && count >= ENTRIES_MAX {
            let ended = self.entries.iter().filter(|entry| entry.has_ended);
            match ended.map(|entry| entry.revision).min() {
                Some(oldest) => self.entries.retain(|entry| entry.revision != oldest),
                None if problem.id.is_status() => {}
                None => return,
            }
        }
        self.revision += 1;
        let revision = self.revision;
        self.entries.push(Entry { problem, revision, first_reported, has_ended: false });
    }

    /// Takes in what a process has reported by itself, so that the end gets reported too. `own`
    /// began as a copy of `base`.
    pub fn merge(&mut self, base: &Self, own: &Self) {
        let before = self.revision;
        for entry in own.entries.iter().filter(|it| it.revision > base.revision) {
            let known = self.entries.iter().find(|it| it.problem.id == entry.problem.id);
            let is_untold = || own.receivers.values().any(|told| told.revision < entry.revision);
            // The tracker ends an open problem again. No tracker knows one that is missing here.
            let is_needed = match known {
                Some(known) if !known.has_ended => false,
                Some(known) if entry.has_ended && known.revision > base.revision => false,
                _ => !entry.has_ended || is_untold(),
            };
            if is_needed {
                self.begin(entry.problem.clone(), entry.first_reported);
                let ended = Vec::from_iter(entry.has_ended.then(|| entry.problem.id.clone()));
                self.apply(&Changes { begun: Vec::new(), ended }, entry.first_reported);
            }
        }
        for (name, told) in &mut self.receivers {
            let Some(own_told) = own.receivers.get(name) else { continue };
            let knows_the_rest = told.revision == before || base.revision == before;
            if own_told.revision == own.revision && knows_the_rest {
                (told.revision, told.time) = (self.revision, told.time.max(own_told.time));
            }
            let deliveries = told.delivery.iter().chain(&own_told.delivery);
            told.delivery = deliveries.max_by_key(|it| it.time).cloned();
        }
    }

    /// The receiver will hear of the open problems, but not of those that have ended.
    pub fn add_receiver(&mut self, name: &str) {
        self.receivers.insert(name.to_owned(), Told { revision: self.revision, ..Told::default() });
    }

    pub fn remove_receiver(&mut self, name: &str) {
        self.receivers.remove(name);
    }

    /// The message that is due for a receiver. `latest` has newer texts of the problems.
    #[must_use]
    pub fn message(&self, name: &str, latest: &[Problem], now: Timestamp) -> Option<Message> {
        let told = self.receivers.get(name)?;
        let item = |entry: &Entry| {
            let state = match (entry.has_ended, entry.revision > told.revision) {
                (true, true) => State::Ended,
                (true, false) => return None,
                (false, false) if told.time.is_some() => State::Continuing,
                (false, _) => State::New,
            };
            let newer = latest.iter().find(|it| it.id == entry.problem.id && !entry.has_ended);
            let problem = newer.unwrap_or(&entry.problem).clone();
            Some(Item { problem, state, first_reported: entry.first_reported })
        };
        let mut items: Vec<Item> = self.entries.iter().filter_map(item).collect();
        items.sort_by_key(|Item { state, problem: Problem { id, .. }, .. }| {
            (*state, !id.is(WarningKind::ShardDown), !id.is_status())
        });
        let kind = match items.first()?.state {
            State::New => Kind::Problem,
            State::Ended => Kind::Resolved,
            State::Continuing if now.duration_since(told.time?) < REMINDER_INTERVAL => return None,
            State::Continuing => Kind::Reminder,
        };
        Some(Message { kind, items, revision: self.revision })
    }

    /// Notes that a message has arrived, so that it is no longer due.
    pub fn note_arrival(&mut self, name: &str, message: &Message, time: Timestamp) {
        if let Some(told) = self.receivers.get_mut(name).filter(|_| !message.items.is_empty()) {
            (told.revision, told.time) = (told.revision.max(message.revision), Some(time));
        }
    }

    /// Notes an attempt to send. A repeated failure or heartbeat changes nothing, which saves
    /// writes.
    pub fn note(&mut self, name: &str, message: &Message, delivery: &Delivery) {
        let Some(told) = self.receivers.get_mut(name) else { return };
        let is_accepted = delivery.error.is_none();
        let is_alike = told.delivery.as_ref().is_some_and(|it| it.error.is_none() == is_accepted);
        if !is_alike || (is_accepted && message.kind != Kind::Heartbeat) {
            let error = delivery.error.as_ref().map(|error| clipped(error, ERROR_BYTES_MAX));
            told.delivery = Some(Delivery { time: delivery.time, error });
        }
    }

    /// The last attempt that [`Self::note`] has kept.
    #[must_use]
    pub fn delivery(&self, name: &str) -> Option<&Delivery> {
        self.receivers.get(name)?.delivery.as_ref()
    }
}
