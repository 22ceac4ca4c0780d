//! What one receiver has been told, and how its last delivery went.

use jiff::{SignedDuration, Timestamp};
use nbd_api::receiver::Delivery;
use nbd_api::text::clipped;
use serde::{Deserialize, Serialize};

use crate::message::{Kind, Message};
use crate::send_error::{CAUSE_BYTES_MAX, Reach, Recipients, SendError};

const REMINDER_INTERVAL: SignedDuration = SignedDuration::from_hours(24);

/// A connection can break before the server has the message, so one repeat comes soon. If that is
/// not confirmed either, the server probably has both, and further repeats must be rare.
const FIRST_REPEAT: SignedDuration = SignedDuration::from_mins(2);
const UNCONFIRMED_INTERVAL: SignedDuration = SignedDuration::from_hours(1);

/// The longest `Retry-After`, and some difference between clocks.
const PAUSE_MAX: SignedDuration = SignedDuration::from_mins(70);

/// Greylisting ends within minutes. A recipient that is deferred for longer has a problem.
const DEFERRAL_MAX: SignedDuration = SignedDuration::from_mins(30);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Told {
    pub(crate) revision: u64,
    /// When the receiver has last accepted a message about problems.
    pub(crate) time: Option<Timestamp>,
    pub(crate) delivery: Option<Delivery>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) flaw: Option<Flaw>,
    /// The server has asked for no request before this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retry_after: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) deferred: Option<Deferred>,
    /// Since when the server has deferred all recipients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) held: Option<Timestamp>,
}

/// Why a message that counts as sent has an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Flaw {
    Partial,
    Unconfirmed,
}

/// The recipients of a mail that lag behind the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Deferred {
    pub(crate) to: Recipients,
    /// The revision that they know.
    pub(crate) revision: u64,
    /// `None` once the retries have ended. They then get only new messages.
    pub(crate) since: Option<Timestamp>,
}

impl Told {
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.flaw == Some(Flaw::Unconfirmed)
    }

    /// Whether nobody is known to have got the last message.
    pub(crate) fn is_failing(&self) -> bool {
        let has_error = self.delivery.as_ref().is_some_and(|it| it.error.is_some());
        has_error && self.flaw != Some(Flaw::Partial)
    }

    /// A longer pause than a server may ask for comes from a clock that was ahead.
    pub(crate) fn must_wait(&self, now: Timestamp) -> bool {
        self.retry_after.is_some_and(|end| now < end && end.duration_since(now) <= PAUSE_MAX)
    }

    pub(crate) fn needs_reminder(&self, now: Timestamp) -> bool {
        // The delivery keeps the time of the first failure.
        let interval = match self.is_unconfirmed() {
            true if self.time == self.delivery.as_ref().map(|it| it.time) => FIRST_REPEAT,
            true => UNCONFIRMED_INTERVAL,
            false => REMINDER_INTERVAL,
        };
        let last = self.time.or_else(|| Some(self.delivery.as_ref()?.time));
        last.is_some_and(|last| now.duration_since(last) >= interval)
    }

    pub(crate) fn note(&mut self, message: &Message, error: Option<&SendError>, time: Timestamp) {
        let reach = error.map(|it| it.reach);
        self.held = (reach == Some(Reach::NobodyYet)).then(|| self.held.unwrap_or(time));
        if self.held.is_some_and(|since| time.duration_since(since).abs() < DEFERRAL_MAX) {
            return;
        }
        self.retry_after = match reach {
            Some(Reach::Nobody { retry_after }) => retry_after,
            _ => None,
        };
        if !message.items.is_empty() && error.is_none_or(SendError::may_have_arrived) {
            self.defer(error.map(SendError::deferred).unwrap_or_default(), time);
            if message.only_to.is_none() {
                (self.revision, self.time) = (self.revision.max(message.revision), Some(time));
            }
        }
        let is_patient = self.deferred.is_none_or(|it| it.since.is_some());
        let is_harmless = is_patient && matches!(reach, Some(Reach::Part { is_final: false, .. }));
        let error = error.filter(|_| !is_harmless);
        // A retry for some recipients says nothing about those that were refused for good.
        if message.only_to.is_none() || error.is_some() || self.flaw != Some(Flaw::Partial) {
            self.note_delivery(message.kind, error, time);
        }
    }

    fn defer(&mut self, to: Recipients, time: Timestamp) {
        let first = Deferred { to, revision: self.revision, since: Some(time) };
        let Deferred { revision, since, .. } = self.deferred.unwrap_or(first);
        let since = since.filter(|since| time.duration_since(*since) < DEFERRAL_MAX);
        self.deferred = (!to.is_empty()).then_some(Deferred { to, revision, since });
    }

    /// A repeated failure or heartbeat changes nothing, which saves writes.
    fn note_delivery(&mut self, kind: Kind, error: Option<&SendError>, time: Timestamp) {
        let was_unconfirmed = self.is_unconfirmed();
        self.flaw = error.and_then(|error| match error.reach {
            Reach::Part { .. } => Some(Flaw::Partial),
            Reach::Unknown => Some(Flaw::Unconfirmed),
            // An unconfirmed message must still be repeated.
            Reach::Nobody { .. } | Reach::NobodyYet => {
                self.flaw.filter(|flaw| *flaw == Flaw::Unconfirmed)
            }
        });
        let is_accepted = error.is_none();
        let is_alike = self.delivery.as_ref().is_some_and(|it| it.error.is_none() == is_accepted);
        if !is_alike
            || (!was_unconfirmed && self.is_unconfirmed())
            || (is_accepted && kind != Kind::Heartbeat)
        {
            let error = error.map(|error| clipped(&error.cause, CAUSE_BYTES_MAX));
            self.delivery = Some(Delivery { time, error });
        }
    }

    /// Takes the result of the later attempt.
    pub(crate) fn merge_delivery(&mut self, other: &Self) {
        let time = |told: &Self| told.delivery.as_ref().map(|it| it.time);
        if time(other) >= time(self) {
            (self.delivery, self.flaw) = (other.delivery.clone(), other.flaw);
        }
        self.retry_after = self.retry_after.max(other.retry_after);
    }
}
