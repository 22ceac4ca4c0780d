//! The recent problems of a cluster, and how far each receiver has been told of them.

use std::collections::BTreeMap;

use jiff::Timestamp;
use nbd_api::WarningKind;
use nbd_api::receiver::Delivery;
use serde::{Deserialize, Serialize};

use crate::message::{Item, Kind, Message, State};
use crate::problem::{Problem, ProblemId};
use crate::send_error::SendError;
use crate::told::{Deferred, Told};
use crate::tracker::Changes;

/// Further warnings wait for room. The status of shards always has room.
const ENTRIES_MAX: usize = 30;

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
            let mut open = self.entries.iter_mut().filter(|entry| !entry.has_ended);
            match open.find(|entry| entry.problem.id == problem.id) {
                Some(entry) if entry.problem.has_extent_of(problem) => {}
                // Nobody needs a message, but a later rise must be news.
                Some(entry) if !problem.is_news_after(&entry.problem) => {
                    entry.problem = problem.clone();
                }
                _ => self.begin(problem.clone(), now),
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
                let known = |it: Deferred| it.revision.min(base.revision);
                told.deferred = own_told.deferred.map(|it| Deferred { revision: known(it), ..it });
            }
            told.merge_delivery(own_told);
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
        let told = self.receivers.get(name).filter(|_| self.may_send(name, now))?;
        let for_all = self.message_after(told.revision, name, told, latest);
        let is_due = |it: &Message| it.kind != Kind::Reminder || told.needs_reminder(now);
        for_all.filter(is_due).or_else(|| self.retry(name, told, latest))
    }

    /// The message for the recipients of a mail that the server has asked to try again.
    fn retry(&self, name: &str, told: &Told, latest: &[Problem]) -> Option<Message> {
        let deferred = told.deferred.filter(|it| it.since.is_some())?;
        let message = self.message_after(deferred.revision, name, told, latest)?;
        Some(Message { only_to: Some(deferred.to), ..message })
    }

    /// The message for somebody who knows the revision `known`.
    fn message_after(
        &self,
        known: u64,
        name: &str,
        told: &Told,
        latest: &[Problem],
    ) -> Option<Message> {
        let item = |entry: &Entry| {
            let id = &entry.problem.id;
            let is_own = id.is(WarningKind::ReceiverFailing) && id.peer.as_deref() == Some(name);
            let state = match (entry.has_ended, entry.revision > known) {
                (true, true) => State::Ended,
                (true, false) => return None,
                // A slow receiver would get a second message about each first one.
                (false, _) if is_own && told.is_unconfirmed() => State::Continuing,
                (false, false) if told.time.is_some() => State::Continuing,
                (false, _) => State::New,
            };
            let newer = latest.iter().find(|it| it.id == *id && !entry.has_ended);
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
            State::Continuing => Kind::Reminder,
        };
        Some(Message { kind, items, revision: self.revision, only_to: None })
    }

    /// Whether the time that the receiver's server has asked to wait is over.
    #[must_use]
    pub fn may_send(&self, name: &str, now: Timestamp) -> bool {
        self.receivers.get(name).is_none_or(|told| !told.must_wait(now))
    }

    /// Whether nobody is known to have got the last message to the receiver.
    #[must_use]
    pub fn is_failing(&self, name: &str) -> bool {
        self.receivers.get(name).is_some_and(Told::is_failing)
    }

    /// Notes an attempt to send. A message that may have arrived is no longer due.
    pub fn note(
        &mut self,
        name: &str,
        message: &Message,
        error: Option<&SendError>,
        time: Timestamp,
    ) {
        if let Some(told) = self.receivers.get_mut(name) {
            told.note(message, error, time);
        }
    }

    /// The last attempt that [`Self::note`] has kept.
    #[must_use]
    pub fn delivery(&self, name: &str) -> Option<&Delivery> {
        self.receivers.get(name)?.delivery.as_ref()
    }
}
