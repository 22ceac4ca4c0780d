//! Keeps a session attached to the current leader: directly if the leader is in this process,
//! otherwise over a relay.
//!
//! A session has no task of its own. Its owner selects on [`SessionClient::wait`] and passes the
//! result to [`SessionClient::handle`]. With a local leader, a mutation's only task switch is thus
//! to the group task.

mod access;
mod credit;
mod event;
mod local_reads;
mod queries;
mod splits;

use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use nbd_model::{Epoch, Outcome, Rejection, SessionId, VolumeId, encode_close_session};
use nbd_net::Backoff;
use nbd_planted::{Fault, is_planted};
use nbd_relay::{FromCaller, RequestFailure};
use nbd_service::trace::Context;
use nbd_session::{
    AttachmentState, ClientSession, MutationResult, Query, QueryId, ReadRoute, Resend,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tracing::{debug, info};

use self::credit::Account;
pub use self::event::{SessionError, SessionEvent};
use self::local_reads::Follower;
use super::remote::{self, RemoteAttachment};
use super::spare_relays::Demand;
use super::status::AttachmentStatus;
use super::{
    ATTEMPT_MAX, BACKOFF_MAX, BACKOFF_MIN, CLOSE_STOPPING_MAX, ClientInfo, ShardClient,
    after_timeout, sleep_until,
};
use crate::attachment::{AttachError, AttachmentEvent, BudgetShare, QueryData, ReadBuffer};
use crate::limits::{MUTATIONS_IN_FLIGHT_MAX, NOTIFICATIONS_MAX, REQUESTS_IN_FLIGHT_MAX};
use crate::local::{AttachRequest, LocalAttachment, LocalReplica, Subject};
use crate::metrics::StalledSession;
use crate::route::{GroupStopped, LeaderAddress, Route, RunError};

/// Channel capacity of a local attachment: one event per in-flight mutation or query, plus the
/// notifications.
const LOCAL_ANSWERS_MAX: usize =
    MUTATIONS_IN_FLIGHT_MAX + REQUESTS_IN_FLIGHT_MAX + NOTIFICATIONS_MAX;

/// An opaque wake-up reason, to be passed to [`SessionClient::handle`].
#[derive(Debug)]
pub struct Signal(SignalKind);

impl Signal {
    /// Whether mutations that waited in the current attachment go on after this signal.
    pub(crate) const fn releases_mutations(&self) -> bool {
        matches!(self.0, SignalKind::Paused | SignalKind::Event(AttachmentEvent::Reserved(_)))
    }
}

#[derive(Debug)]
enum SignalKind {
    Event(AttachmentEvent),
    /// An event from the follower on this machine.
    Follower(AttachmentEvent),
    /// It is time to report local reads, and to look for overdue ones.
    FollowerCheck,
    /// An attempt to attach has finished.
    Attempt(Box<Result<NewAttachment, AttachError>>),
    /// An attempt to attach has timed out.
    AttemptOverdue,
    /// The route changed (`true`), or its sender was dropped (`false`).
    Route(bool),
    /// It is time for another attempt.
    RetryDue,
    /// This process was paused, and the next wait sends the mutations in the relay's queue.
    Paused,
}

/// The result of a successful attempt to attach.
#[derive(Debug)]
enum NewAttachment {
    Local(Box<dyn LocalAttachment>, mpsc::Receiver<AttachmentEvent>),
    Remote(Box<RemoteAttachment>),
}

/// The state kept with a pending request.
#[derive(Debug)]
struct RequestContext {
    token: usize,
    /// A mutation holds its share of the byte budget while it is pending.
    share: BudgetShare,
    /// Deliver the read piece by piece.
    in_pieces: bool,
    /// The parent of the leader's spans, if the request is traced.
    trace: Option<Context>,
}

type Attempt = Pin<Box<dyn Future<Output = Result<NewAttachment, AttachError>> + Send>>;

enum State {
    /// Waiting for a route change or for `until`.
    Waiting {
        until: Option<Instant>,
    },
    Attaching {
        leader: LeaderAddress,
        attempt: Attempt,
        deadline: Instant,
    },
    Local {
        local: Box<dyn LocalAttachment>,
        answers: mpsc::Receiver<AttachmentEvent>,
    },
    Remote(Box<RemoteAttachment>),
}

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Waiting { until } => f.debug_struct("Waiting").field("until", until).finish(),
            Self::Attaching { leader, .. } => f.debug_tuple("Attaching").field(leader).finish(),
            Self::Local { .. } => f.write_str("Local"),
            Self::Remote(remote) => f.debug_tuple("Remote").field(remote.leader()).finish(),
        }
    }
}

/// The client side of a session on one volume. Resends pending requests after a failover.
#[derive(Debug)]
pub struct SessionClient {
    shard: ShardClient,
    volume: VolumeId,
    client: ClientInfo,
    session: ClientSession<RequestContext>,
    route: watch::Receiver<Route>,
    state: State,
    backoff: Backoff,
    /// The timeout of the next attempt to attach.
    attempt_limit: Duration,
    account: Account,
    follower: Option<Box<Follower>>,
    /// Partial data of reads that must be delivered whole. Survives a change of attachment.
    partial_reads: HashMap<QueryId, ReadBuffer>,
    /// The session has been attached before, so requests may have taken effect.
    was_attached: bool,
    /// An attachment may create the session, because it belongs to a shared writer.
    may_create: bool,
    /// Whether the current attachment has delivered a reply. An attachment that is lost before its
    /// first reply counts as a failed attempt, because a stopping node accepts attachments and then
    /// drops them.
    has_answered: bool,
    status: AttachmentStatus,
    /// Present during a stall.
    stalled: Option<StalledSession>,
    /// The session may be a single writer. The state of a takeover does not say, so that it stays
    /// compatible with earlier releases. The leader knows.
    may_be_single: bool,
    /// The writer may wait behind others, so it must take over before its first mutation.
    pub(crate) may_wait: bool,
    /// The client has sent `NBD_CMD_DISC`, so it will not come back.
    has_left: bool,
    relay_demand: Demand,
}

impl SessionClient {
    /// A session that is not open yet. Nothing happens before [`SessionClient::open`].
    #[must_use]
    pub fn new(shard: ShardClient, volume: VolumeId, client: ClientInfo) -> Self {
        let route = shard.route.clone();
        let demand = shard.spare_relays.demand();
        Self {
            shard,
            volume,
            client,
            session: ClientSession::new(SessionId(rand::random())),
            route,
            state: State::Waiting { until: None },
            backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
            attempt_limit: ATTEMPT_MAX,
            account: Account::new(),
            follower: None,
            partial_reads: HashMap::new(),
            was_attached: false,
            may_create: true,
            has_answered: false,
            status: AttachmentStatus::default(),
            stalled: None,
            may_be_single: false,
            may_wait: false,
            has_left: false,
            relay_demand: demand,
        }
    }

    pub(crate) const fn info(&self) -> &ClientInfo {
        &self.client
    }

    /// Continues a session taken over from another process ([`ClientSession::resumed`]). Attaching
    /// starts with the first [`Self::wait`]. Requests submitted before then are queued.
    pub(crate) fn resumed(
        shard: ShardClient,
        volume: VolumeId,
        client: ClientInfo,
        (id, epoch, next_seq): (SessionId, Epoch, u64),
    ) -> Self {
        Self {
            session: ClientSession::resumed(id, epoch, next_seq),
            state: State::Waiting { until: Some(Instant::now()) },
            was_attached: true,
            may_be_single: true,
            ..Self::new(shard, volume, client)
        }
    }

    /// Opens the session, waiting indefinitely for a leader. If this future is cancelled, the
    /// caller must still [close](Self::close) the session.
    ///
    /// # Errors
    /// The log rejects the session, or the process is stopping.
    pub async fn open(&mut self) -> Result<(), SessionError> {
        self.attempt();
        while !self.was_attached {
            let signal = self.wait().await;
            self.handle(signal).await?;
        }
        Ok(())
    }

    #[must_use]
    pub const fn id(&self) -> SessionId {
        self.session.id()
    }

    /// The epoch for new commands. A later attachment patches in its own epoch.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.session.epoch()
    }

    #[must_use]
    pub const fn volume(&self) -> VolumeId {
        self.volume
    }

    /// See [`ClientSession::next_seq`].
    pub(crate) const fn next_seq(&self) -> u64 {
        self.session.next_seq()
    }

    /// See [`ClientSession::reserve`].
    pub const fn reserve(&mut self, count: u64) -> u64 {
        self.session.reserve(count)
    }

    /// Whether no request is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.session.is_idle()
    }

    pub(crate) const fn is_attached(&self) -> bool {
        matches!(self.session.attachment(), AttachmentState::Attached(_))
    }

    /// The current leader, for the session list and for traces.
    pub(crate) const fn status(&self) -> &AttachmentStatus {
        &self.status
    }

    pub(crate) const fn shard(&self) -> &ShardClient {
        &self.shard
    }

    /// Reads directly from a local replica, bypassing the session ([`LocalAttachment::try_read`]).
    pub(crate) fn try_read(
        &mut self,
        offset: u64,
        len: u64,
        holes: bool,
        data: &mut ReadBuffer,
    ) -> bool {
        match &self.state {
            State::Local { local, .. } => local.try_read(offset, len, holes, data),
            _ => self.try_follower((offset, len), holes, data).is_some(),
        }
    }

    /// Submits a mutation, whose result will carry `token`. `trace` is the parent of the leader's
    /// spans.
    ///
    /// # Errors
    /// The process is stopping.
    pub async fn submit(
        &mut self,
        seq: u64,
        command: Bytes,
        token: usize,
        share: BudgetShare,
        trace: Option<Context>,
    ) -> Result<(), GroupStopped> {
        self.note_request();
        let request = RequestContext { token, share: share.clone(), in_pieces: false, trace };
        if let Some(reads) = self.local_reads() {
            reads.submitted(&command);
        }
        let Some(command) = self.session.submit(seq, command, request) else { return Ok(()) };
        self.send_mutation(seq, command, share, trace).await
    }

    /// Submits a query whose whole result arrives in one event with `token`.
    pub fn query(&mut self, query: Query, token: usize, trace: Option<Context>) {
        self.submit_query(query, RequestContext { token, share: None, in_pieces: false, trace });
    }

    /// Submits a read whose pieces are delivered with `token` as they arrive.
    pub fn read_in_pieces(
        &mut self,
        (offset, len): (u64, u64),
        holes: bool,
        token: usize,
        trace: Option<Context>,
    ) {
        let request = RequestContext { token, share: None, in_pieces: true, trace };
        self.submit_query(Query::Read { offset, len, holes }, request);
    }

    fn submit_query(&mut self, query: Query, request: RequestContext) {
        self.note_request();
        let trace = request.trace;
        let (id, now) = self.session.query(query, request);
        if now {
            match self.route_query(id, query) {
                ReadRoute::Leader => self.send_query(id, query, trace),
                route => self.send_read(id, route),
            }
        }
    }

    fn note_request(&mut self) {
        if self.status.leader().is_none() {
            self.status.request_queued(Instant::now());
            self.count_stall();
        }
    }

    /// Abandons the current attachment, if there is one.
    fn detach(&mut self) {
        self.account.detached();
        self.follower = None;
        self.session.detached(self.session.epoch());
        self.status.detached(Instant::now(), !self.session.is_idle());
        self.count_stall();
    }

    fn count_stall(&mut self) {
        if self.status.is_stalled() && self.stalled.is_none() {
            self.stalled = Some(StalledSession::new(&self.shard.metrics));
        }
    }

    /// If [handling](Self::handle) `signal` will resend pending requests, returns how long they
    /// waited.
    pub(crate) fn resends_after(&self, signal: &Signal) -> Option<Duration> {
        let SignalKind::Attempt(result) = &signal.0 else { return None };
        let resends = result.is_ok() && !self.session.is_idle();
        resends.then(|| self.status.stalled_for(Instant::now()))
    }

    /// Returns a signal that is ready, without waiting.
    pub(crate) fn try_next(&mut self) -> Option<Signal> {
        let event = match &mut self.state {
            State::Local { answers, .. } => answers.try_recv().ok(),
            State::Remote(remote) => remote.try_next(),
            State::Waiting { .. } | State::Attaching { .. } => None,
        };
        let of_follower = || self.follower.as_mut()?.link.try_next().map(SignalKind::Follower);
        event.map(SignalKind::Event).or_else(of_follower).map(Signal)
    }

    /// Waits for the next signal. Cancel safe.
    pub async fn wait(&mut self) -> Signal {
        let route = &mut self.route;
        Signal(match &mut self.state {
            State::Waiting { until } => tokio::select! {
                changed = route.changed() => SignalKind::Route(changed.is_ok()),
                () = sleep_until(*until) => SignalKind::RetryDue,
            },
            State::Attaching { attempt, deadline, .. } => tokio::select! {
                opened = timeout_at(*deadline, attempt) => match opened {
                    Ok(opened) => SignalKind::Attempt(Box::new(opened)),
                    Err(_) => SignalKind::AttemptOverdue,
                },
                changed = route.changed() => SignalKind::Route(changed.is_ok()),
            },
            State::Local { answers, .. } => tokio::select! {
                event = answers.recv() => {
                    SignalKind::Event(event.unwrap_or(AttachmentEvent::Lost))
                }
                changed = route.changed() => SignalKind::Route(changed.is_ok()),
            },
            State::Remote(remote) => tokio::select! {
                event = remote.wait(!self.session.is_idle() || self.account.has_asked()) => {
                    event.map_or(SignalKind::Paused, SignalKind::Event)
                }
                signal = Follower::wait(self.follower.as_deref_mut()) => signal,
                changed = route.changed() => SignalKind::Route(changed.is_ok()),
            },
        })
    }

    /// Handles a signal. Not cancel safe.
    ///
    /// # Errors
    /// The session cannot continue.
    pub async fn handle(&mut self, signal: Signal) -> Result<Option<SessionEvent>, SessionError> {
        match signal.0 {
            SignalKind::Event(event) => return self.handle_event(event).await,
            SignalKind::Follower(event) => return Ok(self.handle_follower(event)),
            SignalKind::FollowerCheck => self.check_follower(),
            SignalKind::Attempt(result) => self.attempted(*result).await?,
            SignalKind::AttemptOverdue => {
                self.attempt_limit = after_timeout(self.attempt_limit);
                self.attempted(Err(AttachError::Unavailable)).await?;
            }
            SignalKind::Route(true) => self.rerouted(),
            SignalKind::Route(false) => return Err(GroupStopped.into()),
            SignalKind::RetryDue => self.attempt(),
            SignalKind::Paused => {}
        }
        Ok(None)
    }

    /// Closes the session in the background, if it may exist in the log. Retries until a leader
    /// succeeds: only a closed session rejects delayed requests, and an open one blocks deleting
    /// its volume. The close follows the last mutation, because the leader takes commands in order.
    pub fn close(mut self) {
        if let (Some(report), State::Remote(remote)) = (self.take_read_report(), &mut self.state) {
            remote.send_last(report);
        }
        let epoch = self.session.epoch();
        if epoch == Epoch(0) || self.session.attachment() == AttachmentState::Gone {
            return;
        }
        let command = encode_close_session(self.session.id(), epoch);
        let report = self.writer_report().filter(|report| report.has_left);
        let Self { shard, state, volume, .. } = self;
        drop(state);
        let shutdown = shard.access.shutdown.clone();
        let stopping = shutdown.started();
        shutdown.spawn(async move {
            let gave_up = async {
                if is_planted(Fault::AbandonedRelayDelivers) {
                    return tokio::time::sleep(Duration::from_secs(30)).await;
                }
                stopping.await;
                tokio::time::sleep(CLOSE_STOPPING_MAX).await;
            };
            let close = async {
                let (shard, outcome) =
                    shard.run_at_owner(&command, Subject::Volume(volume)).await?;
                // The close comes first, so that no delayed report can renew the right.
                if let Some(report) = report {
                    shard.report_writer(report).await?;
                }
                Ok::<_, GroupStopped>(outcome)
            };
            tokio::select! {
                outcome = close => debug!(?outcome, "closed the session"),
                () = gave_up => info!("stopping before a leader has closed the session"),
            }
        });
    }

    /// Starts an attempt to attach to the current leader, or waits for a leader.
    fn attempt(&mut self) {
        // Abandon the previous attachment, even if there is no new leader.
        self.detach();
        let leader = self.current_route().usable().cloned();
        let Some(leader) = leader else {
            self.state = State::Waiting { until: None };
            return;
        };
        let epoch = self.session.begin_attach();
        debug!(%epoch, node = %leader.node, "attaching");
        let shard = self.shard.clone();
        let (session, volume, to) = (self.session.id(), self.volume, leader.clone());
        let caller = self.shard.caller(&self.client);
        let attaching = AttachRequest { session, epoch, volume, caller };
        let attempt = async move {
            if let Some(replica) = shard.replica_at(&to) {
                return attach_local(&shard, replica, attaching).await;
            }
            let attached = remote::attach(shard, to, attaching, FromCaller::Hello).await;
            attached.map(|remote| NewAttachment::Remote(Box::new(remote)))
        };
        let deadline = Instant::now() + self.attempt_limit;
        self.state = State::Attaching { leader, attempt: Box::pin(attempt), deadline };
    }

    async fn attempted(
        &mut self,
        result: Result<NewAttachment, AttachError>,
    ) -> Result<(), SessionError> {
        let epoch = self.session.epoch();
        let rejection = match result {
            Ok(opened) => return self.opened(epoch, opened).await,
            Err(AttachError::Stopped) => check_open(&self.route).map(|()| None)?,
            Err(AttachError::Moved(to)) if self.follow_split(to) => return Ok(()),
            Err(AttachError::Unavailable | AttachError::Moved(_)) => None,
            Err(AttachError::Rejected(rejection)) => Some(rejection),
        };
        self.session.attach_failed(epoch, rejection);
        match rejection {
            // Retry with a higher epoch. A stale epoch means another attempt reached the log first.
            None | Some(Rejection::StaleEpoch) => {
                self.state = State::Waiting { until: Some(self.backoff.next_deadline()) };
                Ok(())
            }
            // Only the first attempt can create the session, and that attempt was lost. No request
            // was sent under this id, so start over with a new id.
            Some(Rejection::UnknownSession) if self.may_create && !self.was_attached => {
                self.session = ClientSession::new(SessionId(rand::random()));
                self.attempt();
                Ok(())
            }
            Some(rejection) => Err(SessionError::Ended(rejection)),
        }
    }

    /// Installs a new attachment and resends all pending requests.
    async fn opened(&mut self, epoch: Epoch, opened: NewAttachment) -> Result<(), SessionError> {
        let Some(resend) = self.session.attached(epoch) else { return Ok(()) };
        let Resend { mutations, queries, continued } = resend;
        if !mutations.iter().all(|(_, command)| nbd_model::is_intact(command)) {
            return Err(SessionError::Damaged);
        }
        let before = std::mem::replace(&mut self.state, State::Waiting { until: None });
        let State::Attaching { leader, .. } = before else {
            unreachable!("only an attempt in progress can succeed")
        };
        if self.was_attached {
            let pending = mutations.len() + queries.len();
            info!(%epoch, node = %leader.node, pending, continued, "resumed");
        }
        if self.status.attached(&leader) {
            self.shard.metrics.failovers.increment(1);
        }
        self.was_attached = true;
        self.attempt_limit = ATTEMPT_MAX;
        self.has_answered = false;
        self.state = match opened {
            NewAttachment::Local(local, answers) => State::Local { local, answers },
            NewAttachment::Remote(remote) => State::Remote(remote),
        };
        for (seq, command) in mutations {
            let request = self.session.token(seq);
            let trace = request.and_then(|request| request.trace);
            let share = request.and_then(|request| request.share.clone());
            self.send_mutation(seq, command, share, trace).await?;
        }
        for (id, query) in queries {
            let trace = self.session.query_token(id).and_then(|request| request.trace);
            self.send_query(id, query, trace);
        }
        Ok(())
    }

    async fn send_mutation(
        &mut self,
        seq: u64,
        command: Bytes,
        share: BudgetShare,
        trace: Option<Context>,
    ) -> Result<(), GroupStopped> {
        match &mut self.state {
            State::Local { local, .. } => {
                local.mutate(command, share, trace).await.or_else(|_| check_open(&self.route))?;
            }
            State::Remote(remote) => remote.mutate(seq, command, trace),
            State::Waiting { .. } | State::Attaching { .. } => {}
        }
        Ok(())
    }

    fn send_query(&mut self, id: QueryId, query: Query, trace: Option<Context>) {
        match &mut self.state {
            State::Local { local, .. } => local.query(id, query, trace),
            State::Remote(remote) => remote.query(id, query, trace),
            State::Waiting { .. } | State::Attaching { .. } => {}
        }
    }

    /// Handles a route update, and reattaches if the leader changed.
    fn rerouted(&mut self) {
        let now = self.current_route();
        let is_same_leader = match &self.state {
            State::Waiting { .. } => {
                self.backoff.reset();
                return self.attempt();
            }
            State::Attaching { leader, .. } => !now.has_other_leader(leader),
            State::Remote(remote) => !now.has_other_leader(remote.leader()),
            State::Local { .. } => now.leader.as_ref().is_none_or(|leader| leader.local),
        };
        if !is_same_leader {
            self.backoff.reset();
            self.attempt();
        }
    }

    /// Attaches again after the attachment was lost, for example because the leader died.
    /// Unanswered requests stay in the session until [`Self::opened`] resends them.
    fn lost(&mut self) {
        self.detach();
        if self.has_answered {
            self.backoff.reset();
            self.attempt();
        } else {
            self.state = State::Waiting { until: Some(self.backoff.next_deadline()) };
        }
    }

    async fn handle_event(
        &mut self,
        event: AttachmentEvent,
    ) -> Result<Option<SessionEvent>, SessionError> {
        let AttachmentState::Attached(epoch) = self.session.attachment() else { return Ok(None) };
        if event.is_from_leader() {
            self.has_answered = true;
            self.note_answered();
        }
        if let AttachmentEvent::Mutation { seq, .. } | AttachmentEvent::Refused { seq, .. } = &event
            && let Some(reads) = self.local_reads()
        {
            reads.answered(*seq);
        }
        match event {
            AttachmentEvent::Mutation { seq, outcome, sent_at, .. } => {
                if let (State::Local { local, .. }, Some(sent_at)) = (&self.state, sent_at) {
                    local.record_delivery(sent_at);
                }
                return self.mutation_answered(epoch, seq, outcome);
            }
            AttachmentEvent::Lost => self.lost(),
            AttachmentEvent::Granted(grant) => self.account.granted(grant),
            AttachmentEvent::Lease(notice) => self.handle_lease(notice),
            AttachmentEvent::Revoked => self.account.revoked(),
            AttachmentEvent::Sample(wanted) => {
                return Ok(Some(SessionEvent::Sample {
                    requests: wanted.swap(0, Ordering::Relaxed),
                }));
            }
            AttachmentEvent::Ended => {
                self.session.ended(epoch);
                return Err(SessionError::Ended(Rejection::UnknownSession));
            }
            AttachmentEvent::Reserved(reserved) => {
                if let State::Local { local, .. } = &self.state {
                    local.propose(reserved).await.or_else(|_| check_open(&self.route))?;
                }
            }
            AttachmentEvent::Refused { seq, failed } => return Ok(self.refused(epoch, seq, failed)),
            AttachmentEvent::Query { id, result: Ok(QueryData::Bytes(rest)) } => {
                return Ok(self.piece(epoch, id, rest));
            }
            AttachmentEvent::Query { id, result } => {
                return Ok(self.query_answered(epoch, id, result));
            }
            AttachmentEvent::Piece { id, piece } => return Ok(self.piece(epoch, id, piece)),
        }
        Ok(None)
    }

    fn note_answered(&mut self) {
        if self.status.is_stalled()
            && let Some(stall) = self.status.answered(Instant::now())
        {
            self.shard.metrics.stall.record(stall);
            self.stalled = None;
        }
    }

    fn mutation_answered(
        &mut self,
        epoch: Epoch,
        seq: u64,
        outcome: Outcome,
    ) -> Result<Option<SessionEvent>, SessionError> {
        match self.session.mutation_answered(epoch, seq, outcome) {
            MutationResult::Ignored => Ok(None),
            MutationResult::Answered(RequestContext { token, .. }, outcome) => {
                Ok(Some(SessionEvent::Mutation { token, outcome }))
            }
            MutationResult::Detached => {
                self.attempt();
                Ok(None)
            }
            MutationResult::Gone => Err(SessionError::Ended(Rejection::UnknownSession)),
        }
    }

    fn refused(&mut self, epoch: Epoch, seq: u64, failed: RequestFailure) -> Option<SessionEvent> {
        let RequestContext { token, .. } = self.session.mutation_refused(epoch, seq)?;
        Some(SessionEvent::Refused { token, failed })
    }
}

/// Fails if the process stops. A route outlives a local replica that has moved away. It then names
/// another leader, to which the session resends its requests.
fn check_open(route: &watch::Receiver<Route>) -> Result<(), GroupStopped> {
    route.has_changed().map(drop).map_err(|_| GroupStopped)
}

/// Opens or resumes the session through the replica in this process.
async fn attach_local(
    shard: &ShardClient,
    replica: &dyn LocalReplica,
    attaching: AttachRequest,
) -> Result<NewAttachment, AttachError> {
    let AttachRequest { session, epoch, volume, .. } = attaching;
    let command = nbd_model::encode_open_session(session, epoch, volume, shard.access.owner);
    match replica.run(command, Subject::Named).await {
        Ok(Outcome::SessionOpened | Outcome::SessionReplaced) => {
            let (sender, answers) = mpsc::channel(LOCAL_ANSWERS_MAX);
            Ok(NewAttachment::Local(replica.attach(attaching, sender), answers))
        }
        Ok(Outcome::Rejected(rejection)) => Err(AttachError::Rejected(rejection)),
        Ok(other) => panic!("{other:?} is not an outcome of opening a session"),
        Err(RunError::NotLeader | RunError::Lost) => Err(AttachError::Unavailable),
        Err(RunError::Moved(to)) => Err(AttachError::Moved(to)),
        Err(RunError::Stopped(_)) => Err(AttachError::Stopped),
    }
}
