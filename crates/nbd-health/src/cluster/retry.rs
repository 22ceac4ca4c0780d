//! Sends a call to a shard, with retries and hedging across its replicas.

use std::any::Any;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use nbd_model::ShardId;
use nbd_rpc::{BoxFuture, never_sent, reason, why_not_begun};
use nbd_service::ClusterConfig;
use nbd_service::tasks::TaskSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::error::CallError;
use super::{Cluster, Route};
use crate::limits::{ATTEMPT_TIMEOUT, HEDGE_DELAY, RETRY_DELAY};

/// A node that runs holds a call while it waits for a leader, so a timeout has two causes.
const TIMED_OUT: &str = "has no majority, or does not answer in time";

/// When a call may be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// The call changes nothing. If a contact is slow, the next contact is called in parallel.
    ReadOnly,
    /// The call changes state, but an immediate retry has the same result. The next attempt starts
    /// only after the previous one has failed or timed out, so that attempts cannot overtake each
    /// other.
    Idempotent,
    /// Like `Idempotent`, and an attempt may take all the time of the call. It must directly follow
    /// a read of the shard, which selects a contact that is not frozen.
    AfterRead,
    /// Only the API client may decide to retry. The call ends after the first attempt that may have
    /// taken effect.
    AtMostOnce,
    /// Like `AtMostOnce`, and the attempt may take all the time of the call.
    Lengthy,
}

/// The reply to any call. With it, the retries are compiled once, and not for each type of reply.
type AnyReply = Box<dyn Any + Send>;

type Attempt = BoxFuture<'static, Result<AnyReply, Status>>;

/// Starts an attempt, which has the given time.
type Call<'a> = &'a (dyn Fn(&Route, Channel, Duration) -> Attempt + Sync);

/// The state of all attempts of one call.
struct Attempts {
    contacts: Vec<String>,
    /// Has the names of the contacts, for errors.
    config: Arc<ClusterConfig>,
    in_flight: TaskSet<(usize, Instant, Result<AnyReply, Status>)>,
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
    last_errors: Vec<Option<String>>,
}

impl Cluster {
    /// Sends a call along `route`, also to the shards of splits. Returns the shard that has
    /// answered. A new shard needs a moment to start, which counts like an election.
    ///
    /// # Errors
    /// See [`CallError`].
    pub(crate) async fn call_shard<T, F, C>(
        &self,
        policy: RetryPolicy,
        route: Route,
        within: Duration,
        call: F,
    ) -> Result<(ShardId, T), CallError>
    where
        T: Send + 'static,
        F: Fn(&Route, Channel, Duration) -> C + Sync,
        C: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let call = |route: &Route, channel, left| -> Attempt {
            let attempt = call(route, channel, left);
            Box::pin(async move { Ok(Box::new(attempt.await?) as AnyReply) })
        };
        let (shard, reply) = self.follow_route(policy, route, within, &call).await?;
        Ok((shard, *reply.downcast().expect("each attempt returns this type")))
    }

    async fn follow_route(
        &self,
        policy: RetryPolicy,
        mut route: Route,
        within: Duration,
        call: Call<'_>,
    ) -> Result<(ShardId, AnyReply), CallError> {
        let (deadline, mut uncertain) = (Instant::now() + within, false);
        loop {
            match self.call_contacts(policy, &route, deadline, uncertain, call).await {
                Err(split @ CallError::Split { origin, repeated, .. }) => {
                    self.learn_split(origin);
                    (route, uncertain) = (route.after(origin).ok_or(split)?, repeated);
                }
                answer => return Ok((route.shard, answer?)),
            }
        }
    }

    /// Tries the shard's contacts in turn until one replies. Retries during elections, until the
    /// `deadline`. The `policy` says whether the call may reach the shard more than once. With
    /// `uncertain`, the call may have taken effect before a split.
    ///
    /// Each attempt carries its timeout, and the contact abandons the call when the timeout
    /// expires. A command that was already proposed to the log may still take effect.
    async fn call_contacts(
        &self,
        policy: RetryPolicy,
        route: &Route,
        deadline: Instant,
        uncertain: bool,
        call: Call<'_>,
    ) -> Result<AnyReply, CallError> {
        let shard = route.shard;
        self.shard_count_check().check().map_err(|error| unavailable(shard, error.to_string()))?;
        let is_unlimited = matches!(policy, RetryPolicy::AfterRead | RetryPolicy::Lengthy);
        let attempt_max = if is_unlimited { Duration::MAX } else { ATTEMPT_TIMEOUT };
        let is_once = matches!(policy, RetryPolicy::AtMostOnce | RetryPolicy::Lengthy);
        let mut attempts =
            Attempts { uncertain, ..Attempts::new(self.contacts(shard), self.config()) };
        loop {
            let now = Instant::now();
            let left = deadline.saturating_duration_since(now).min(attempt_max);
            let sequential = policy != RetryPolicy::ReadOnly;
            let held = attempts.not_before.filter(|until| *until > now);
            if held.is_none() && !(sequential && attempts.has_busy()) {
                let limit = now + left;
                attempts.start_next(left, limit, |contact| {
                    match self.inner.channels.to(None, contact) {
                        Ok(channel) => Ok(call(route, channel, left)),
                        Err(error) => Err(error.to_string()),
                    }
                });
            }
            let more = !sequential && attempts.has_idle();
            let failed_at_once = sequential && held.is_none() && !attempts.has_busy();
            tokio::select! {
                Some(ended) = attempts.in_flight.join_next() => {
                    let (index, limit, result) = match ended {
                        Ok(ended) => ended,
                        // The attempt panicked. The panic hook has already logged it.
                        Err(error) => return Err(unavailable(shard, error.to_string())),
                    };
                    attempts.busy[index] = false;
                    let status = match result {
                        Ok(answer) => {
                            self.prefer_contact(shard, &attempts.contacts[index]);
                            return Ok(answer);
                        }
                        Err(status) => status,
                    };
                    let repeated = attempts.uncertain || attempts.has_busy();
                    if let Some(error) = CallError::from_status(&status, repeated) {
                        self.prefer_contact(shard, &attempts.contacts[index]);
                        return Err(error);
                    }
                    if !is_timeout(&status) {
                        attempts.record_failure(index, reason(&status));
                    } else if limit >= deadline {
                        attempts.record_last_timeout(index);
                    } else {
                        attempts.record_failure(index, TIMED_OUT.to_owned());
                    }
                    let may_have_applied = may_have_applied(&status);
                    attempts.uncertain |= may_have_applied;
                    if may_have_applied && is_once {
                        let mut message = attempts.describe();
                        message.push_str(". The change may have been done: check before retrying");
                        return Err(unavailable(shard, message));
                    }
                    // An interrupted attempt may still run at the contact until its timeout.
                    let interrupted = may_have_applied && status.code() != Code::Unavailable;
                    attempts.not_before = (sequential && interrupted).then_some(limit);
                }
                () = std::future::ready(()), if failed_at_once => {}
                () = sleep(HEDGE_DELAY), if more => {}
                () = sleep_until(held.unwrap_or(deadline)), if held.is_some() => {}
                () = sleep_until(deadline) => return Err(attempts.timeout_error(shard, policy)),
            }
            if attempts.failed >= attempts.contacts.len() {
                attempts.failed = 0;
                tokio::select! {
                    () = sleep(RETRY_DELAY) => {}
                    () = sleep_until(deadline) => {
                        return Err(attempts.timeout_error(shard, policy));
                    }
                }
            }
        }
    }
}

/// Whether an attempt that failed with `status` may have taken effect, or still may.
fn may_have_applied(status: &Status) -> bool {
    // A contact that does not implement the call cannot have begun it.
    let is_unknown = status.code() == Code::Unimplemented;
    !is_unknown && !never_sent(status) && why_not_begun(status).is_none()
}

/// tonic reports an expired `grpc-timeout` as `Cancelled`.
fn is_timeout(status: &Status) -> bool {
    matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled)
}

fn unavailable(shard: ShardId, reason: String) -> CallError {
    CallError::Unavailable { shard, reason }
}

impl Attempts {
    fn new(contacts: Vec<String>, config: Arc<ClusterConfig>) -> Self {
        let (busy, last_errors) = (vec![false; contacts.len()], vec![None; contacts.len()]);
        let in_flight = TaskSet::new();
        let (uncertain, not_before) = (false, None);
        Self {
            contacts,
            config,
            in_flight,
            busy,
            next: 0,
            uncertain,
            not_before,
            failed: 0,
            last_errors,
        }
    }

    fn has_busy(&self) -> bool {
        self.busy.contains(&true)
    }

    fn has_idle(&self) -> bool {
        self.busy.contains(&false)
    }

    /// Starts an attempt at the next idle contact, if any. `limit` is the instant at which the
    /// timeout `within` expires.
    fn start_next(
        &mut self,
        within: Duration,
        limit: Instant,
        call: impl Fn(&str) -> Result<Attempt, String>,
    ) {
        let count = self.contacts.len();
        let indices = (0..count).map(|step| (self.next + step) % count);
        let Some(index) = indices.into_iter().find(|index| !self.busy[*index]) else { return };
        self.next = (index + 1) % count;
        match call(&self.contacts[index]) {
            Ok(call) => {
                self.busy[index] = true;
                self.in_flight.spawn(async move {
                    let late = |_| Err(Status::deadline_exceeded("the call timed out"));
                    (index, limit, timeout(within, call).await.unwrap_or_else(late))
                });
            }
            Err(reason) => self.record_failure(index, reason),
        }
    }

    /// Records a failed attempt of the contact at `index`.
    fn record_failure(&mut self, index: usize, reason: String) {
        self.failed += 1;
        self.last_errors[index] = Some(reason);
    }

    /// Records an attempt that the call's deadline has ended. The attempt may have had almost no
    /// time, so an earlier error of the contact says more about the cause.
    fn record_last_timeout(&mut self, index: usize) {
        self.failed += 1;
        self.last_errors[index].get_or_insert_with(|| TIMED_OUT.to_owned());
    }

    /// Builds the error for an expired deadline.
    fn timeout_error(&self, shard: ShardId, policy: RetryPolicy) -> CallError {
        let mut message = self.describe();
        if policy != RetryPolicy::ReadOnly && (self.uncertain || self.has_busy()) {
            message.push_str(". The change may still happen");
        }
        unavailable(shard, message)
    }

    /// Lists the contacts' errors, grouping contacts with the same error.
    fn describe(&self) -> String {
        let mut reasons: Vec<(&str, Vec<&str>)> = Vec::new();
        for (contact, error) in self.contacts.iter().zip(&self.last_errors) {
            let node =
                self.config.nodes().iter().find(|it| it.addresses.grpc.to_string() == *contact);
            let contact = node.map_or(contact.as_str(), |node| node.name.as_str());
            let error = error.as_deref().unwrap_or("no answer");
            match reasons.iter_mut().find(|(reason, _)| *reason == error) {
                Some((_, contacts)) => contacts.push(contact),
                None => reasons.push((error, vec![contact])),
            }
        }
        let each =
            reasons.iter().map(|(reason, contacts)| format!("{}: {reason}", contacts.join(", ")));
        each.collect::<Vec<_>>().join("; ")
    }
}

#[cfg(test)]
mod tests {
    use nbd_rpc::v1::NotBegun;
    use nbd_rpc::{CallRefusal, not_begun};

    use super::*;

    #[test]
    fn only_begun_calls_may_have_applied() {
        assert!(!may_have_applied(&not_begun(NotBegun::NoLeader, "any text")));
        assert!(!may_have_applied(&CallRefusal::Shard(ShardId(1)).into()));
        assert!(!may_have_applied(&Status::unimplemented("")));
        assert!(may_have_applied(&Status::unavailable("leadership was lost meanwhile: ask again")));
        for code in [Code::DeadlineExceeded, Code::Unknown, Code::Internal, Code::Cancelled] {
            assert!(may_have_applied(&Status::new(code, "transport error")), "{code}");
        }
    }

    #[test]
    fn a_connect_error_means_never_sent() {
        let mut status = Status::unavailable("tcp connect error");
        assert!(!never_sent(&status));
        let cause = tonic::ConnectError("refused".into());
        status.set_source(Arc::new(cause));
        assert!(never_sent(&status) && !may_have_applied(&status));
    }
}
