//! Sends a call to a shard, with retries and hedging across its replicas.

use std::future::Future;
use std::time::Duration;

use nbd_model::ShardId;
use nbd_rpc::{never_sent, reason, why_not_begun};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Cluster;
use super::error::CallError;
use crate::limits::{ATTEMPT, HEDGE, PAUSE};

/// When a call may be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sending {
    /// The call changes nothing. If a contact is slow, the next contact is called in parallel.
    Look,
    /// The call changes state, but an immediate retry has the same result. The next attempt starts
    /// only after the previous one has failed or timed out, so that attempts cannot overtake each
    /// other.
    Change,
    /// Only the API client may decide to retry. The call ends after the first attempt that may have
    /// taken effect.
    Once,
}

/// The state of all attempts of one call.
struct Attempts<T> {
    contacts: Vec<String>,
    under_way: JoinSet<(usize, Instant, Result<T, Status>)>,
    /// For each contact, whether an attempt is in flight.
    busy: Vec<bool>,
    /// Index of the next contact to try, unless it is busy.
    next: usize,
    /// Whether a failed attempt may have taken effect.
    uncertain: bool,
    /// The earliest start of the next attempt.
    not_before: Option<Instant>,
    /// Number of failed attempts since the last pause.
    failed: usize,
    /// The latest error from each contact.
    heard: Vec<Option<String>>,
}

impl Cluster {
    /// Tries the shard's contacts in turn until one replies. Retries during elections, for at most
    /// `within`. The call may reach the shard more than once, except with [`Sending::Once`].
    ///
    /// Each attempt carries its timeout, and the contact abandons the call when the timeout
    /// expires. A command that was already proposed to the log may still take effect.
    ///
    /// # Errors
    /// See [`CallError`].
    pub(crate) async fn ask<T, F, C>(
        &self,
        sending: Sending,
        shard: ShardId,
        within: Duration,
        call: F,
    ) -> Result<T, CallError>
    where
        T: Send + 'static,
        F: Fn(Channel, Duration) -> C,
        C: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let deadline = Instant::now() + within;
        let mut attempts = Attempts::new(self.contacts(shard));
        loop {
            let now = Instant::now();
            let left = deadline.saturating_duration_since(now).min(ATTEMPT);
            let alone = sending != Sending::Look;
            let held = attempts.not_before.filter(|until| *until > now);
            if held.is_none() && !(alone && attempts.has_busy()) {
                let limit = now + left;
                attempts.start_next(left, limit, |contact| match self.inner.channels.to(contact) {
                    Ok(channel) => Ok(call(channel, left)),
                    Err(error) => Err(error.to_string()),
                });
            }
            let more = !alone && attempts.has_idle();
            let failed_at_once = alone && held.is_none() && !attempts.has_busy();
            tokio::select! {
                Some(ended) = attempts.under_way.join_next() => {
                    let (place, limit, result) = match ended {
                        Ok(ended) => ended,
                        // The attempt panicked. The panic hook has already logged it.
                        Err(error) => return Err(unavailable(shard, error.to_string())),
                    };
                    attempts.busy[place] = false;
                    let status = match result {
                        Ok(answer) => {
                            self.answered(shard, &attempts.contacts[place]);
                            return Ok(answer);
                        }
                        Err(status) => status,
                    };
                    let repeated = attempts.uncertain || attempts.has_busy();
                    if let Some(error) = CallError::verdict(&status, repeated) {
                        self.answered(shard, &attempts.contacts[place]);
                        return Err(error);
                    }
                    attempts.note(place, reason(&status));
                    let may_be_done = may_be_done(&status);
                    attempts.uncertain |= may_be_done;
                    if may_be_done && sending == Sending::Once {
                        let mut said = attempts.describe();
                        said.push_str(". It may have been done: look before asking again");
                        return Err(unavailable(shard, said));
                    }
                    // An interrupted attempt may still run at the contact until its timeout.
                    let broke_off = may_be_done && status.code() != Code::Unavailable;
                    attempts.not_before = (alone && broke_off).then_some(limit);
                }
                () = std::future::ready(()), if failed_at_once => {}
                () = sleep(HEDGE), if more => {}
                () = sleep_until(held.unwrap_or(deadline)), if held.is_some() => {}
                () = sleep_until(deadline) => return Err(attempts.given_up(shard, sending)),
            }
            if attempts.failed >= attempts.contacts.len() {
                attempts.failed = 0;
                tokio::select! {
                    () = sleep(PAUSE) => {}
                    () = sleep_until(deadline) => {
                        return Err(attempts.given_up(shard, sending));
                    }
                }
            }
        }
    }
}

/// Whether an attempt that failed with `status` may have taken effect, or still may.
fn may_be_done(status: &Status) -> bool {
    // A contact that does not implement the call cannot have begun it.
    let is_unknown = status.code() == Code::Unimplemented;
    !is_unknown && !never_sent(status) && why_not_begun(status).is_none()
}

fn unavailable(shard: ShardId, reason: String) -> CallError {
    CallError::Unavailable { shard, reason }
}

impl<T: Send + 'static> Attempts<T> {
    fn new(contacts: Vec<String>) -> Self {
        let (busy, heard) = (vec![false; contacts.len()], vec![None; contacts.len()]);
        let under_way = JoinSet::new();
        let (uncertain, not_before) = (false, None);
        Self { contacts, under_way, busy, next: 0, uncertain, not_before, failed: 0, heard }
    }

    fn has_busy(&self) -> bool {
        self.busy.contains(&true)
    }

    fn has_idle(&self) -> bool {
        self.busy.contains(&false)
    }

    /// Starts an attempt at the next idle contact, if any. `limit` is the instant at which the
    /// timeout `within` expires.
    fn start_next<C>(
        &mut self,
        within: Duration,
        limit: Instant,
        call: impl Fn(&str) -> Result<C, String>,
    ) where
        C: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let count = self.contacts.len();
        let places = (0..count).map(|step| (self.next + step) % count);
        let Some(place) = places.into_iter().find(|place| !self.busy[*place]) else { return };
        self.next = (place + 1) % count;
        match call(&self.contacts[place]) {
            Ok(call) => {
                self.busy[place] = true;
                self.under_way.spawn(async move {
                    let late = |_| Err(Status::deadline_exceeded("it does not answer in time"));
                    (place, limit, timeout(within, call).await.unwrap_or_else(late))
                });
            }
            Err(reason) => self.note(place, reason),
        }
    }

    /// Records a failed attempt of the contact at `place`.
    fn note(&mut self, place: usize, reason: String) {
        self.failed += 1;
        self.heard[place] = Some(reason);
    }

    /// Builds the error for an expired deadline.
    fn given_up(&self, shard: ShardId, sending: Sending) -> CallError {
        let mut said = self.describe();
        if sending != Sending::Look && (self.uncertain || self.has_busy()) {
            said.push_str(". The change may still happen");
        }
        unavailable(shard, said)
    }

    /// Lists the contacts' errors, grouping contacts with the same error.
    fn describe(&self) -> String {
        let mut reasons: Vec<(&str, Vec<&str>)> = Vec::new();
        for (contact, heard) in self.contacts.iter().zip(&self.heard) {
            let heard = heard.as_deref().unwrap_or("no answer");
            match reasons.iter_mut().find(|(reason, _)| *reason == heard) {
                Some((_, contacts)) => contacts.push(contact),
                None => reasons.push((heard, vec![contact.as_str()])),
            }
        }
        let each = reasons.iter().map(|(reason, who)| format!("{}: {reason}", who.join(", ")));
        each.collect::<Vec<_>>().join("; ")
    }
}

#[cfg(test)]
mod tests {
    use nbd_rpc::v1::NotBegun;
    use nbd_rpc::{Refusal, not_begun};

    use super::*;

    #[test]
    fn a_call_that_was_not_begun_is_told_from_one_that_may_be_done() {
        assert!(!may_be_done(&not_begun(NotBegun::NoLeader, "any text")));
        assert!(!may_be_done(&Refusal::Shard(ShardId(1)).into()));
        assert!(!may_be_done(&Status::unimplemented("")));
        assert!(may_be_done(&Status::unavailable("leadership was lost meanwhile: ask again")));
        for code in [Code::DeadlineExceeded, Code::Unknown, Code::Internal, Code::Cancelled] {
            assert!(may_be_done(&Status::new(code, "transport error")), "{code}");
        }
    }

    #[test]
    fn what_found_no_connection_was_not_sent() {
        let mut status = Status::unavailable("tcp connect error");
        assert!(!never_sent(&status));
        let cause = tonic::ConnectError("refused".into());
        status.set_source(std::sync::Arc::new(cause));
        assert!(never_sent(&status) && !may_be_done(&status));
    }
}
