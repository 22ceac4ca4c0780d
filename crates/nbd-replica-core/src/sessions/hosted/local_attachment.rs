//! Executes the requests of one attachment directly on the local group and store.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;
use nbd_consensus::Timestamp;
use nbd_front::{
    AttachRequest, AttachmentEvent, BoxFuture, BudgetShare, GroupStopped, LocalAttachment,
    ReadBuffer, ReservedMutation, SpaceGuard,
};
use nbd_model::{
    CommandHeader, CommandKind, EntryId, FormatLevel, SessionId, decode_all, is_intact,
};
use nbd_relay::{Credit, RequestFailure};
use nbd_service::trace::{Context, Kind, Span};
use nbd_service::workers::spawn_blocking;
use nbd_session::{Query, QueryId};
use tokio::sync::mpsc;
use tracing::error;

use super::attachments::{AttachmentGuard, Attachments};
use super::permit::Permit;
use super::read::{CachedRead, FinishedRead, LocalQuery, QueryError, ReadTarget};
use super::space::ExactReservation;
use super::{HostedShard, trim};
use crate::disk::range_pace::{AdmittedRange, ClientTurns};
use crate::fairness::{Entrance, Turn};
use crate::group::attachment::{Attachment, InFlightRequest};
use crate::group::clock;
use crate::group::reply::{MutationReservation, Reply};

/// An attachment to a replica in this process. Replies go to `answers`, which must have capacity
/// for all in-flight requests of the session.
#[derive(Debug)]
pub struct HostedAttachment {
    pub(crate) shard: HostedShard,
    pub target: ReadTarget,
    /// The session of a writer that waited when it attached, and whether it has taken over since.
    waiting: Option<(SessionId, AtomicBool)>,
    pub(crate) answers: mpsc::Sender<AttachmentEvent>,
    /// Keeps the session from expiring, and counts its I/O.
    guard: AttachmentGuard,
    entrance: Entrance,
    /// The trims and write-zeroes of the session that must wait take turns.
    range_turn: Arc<ClientTurns>,
}

/// What a mutation waits for before it reserves space.
#[derive(Debug, Clone, Copy, Default)]
struct Delays {
    /// A replica must catch up.
    is_throttled: bool,
    /// The mutation is a range that a checkpoint may have to precede.
    is_paced: bool,
}

impl HostedAttachment {
    /// Attaches a session that the log has opened.
    pub fn new(
        shard: HostedShard,
        attaching: AttachRequest,
        answers: mpsc::Sender<AttachmentEvent>,
    ) -> Self {
        let (session, volume) = (attaching.session, attaching.volume);
        let guard = shard.attached.register(attaching, answers.clone());
        let reader = shard.group.reader();
        let waiting = reader.is_waiting(volume, session).then(|| (session, AtomicBool::new(false)));
        let (branch, is_exclusive) = (reader.session_branch(session), reader.is_exclusive(session));
        let target = ReadTarget { session, id: volume, branch, is_exclusive, follows: None };
        // `end_attachments` handles the sessions that close after the registration.
        if branch.is_none() {
            shard.end_attachment(&guard.attachment);
        }
        shard.review_credit(&guard.attachment);
        let entrance =
            shard.hosting.admission.entrance(shard.group.shard(), volume, answers.clone());
        Self { shard, target, waiting, answers, guard, entrance, range_turn: Arc::default() }
    }

    /// Serves the reads of a session that is attached to the leader. That leader lists the session
    /// and counts these reads, so this node does not.
    pub(crate) fn at_follower(
        shard: HostedShard,
        attaching: AttachRequest,
        answers: mpsc::Sender<AttachmentEvent>,
    ) -> Self {
        let (session, id) = (attaching.session, attaching.volume);
        let follows = Some(EntryId::default());
        let target = ReadTarget { session, id, branch: None, is_exclusive: true, follows };
        let guard = Attachments::default().register(attaching, answers.clone());
        let entrance = shard.hosting.admission.entrance(shard.group.shard(), id, answers.clone());
        Self { shard, target, waiting: None, answers, guard, entrance, range_turn: Arc::default() }
    }

    /// Whether this leader offers read leases. A waiting writer gets them after its take-over.
    pub(crate) fn offers_leases(&self) -> bool {
        self.shard.hosting.settings.local_reads
            && self.target.follows.is_none()
            && (self.target.is_exclusive || self.waiting.is_some())
            // A front end of an earlier release would end the relay at the unknown message.
            && self.attachment().caller.level_max >= FormatLevel::HEALING
    }

    /// Whether this link to a follower must end. Each read would otherwise try the follower first.
    pub(crate) fn follows_at_cordoned_node(&self) -> bool {
        self.target.follows.is_some() && self.shard.group.standing().is_cordoned()
    }

    /// The target of the next read. A waiting writer becomes exclusive when this replica applies
    /// its take-over, because the replica then has all writes of the earlier holders.
    pub(crate) fn read_target(&self) -> ReadTarget {
        let Some((session, has_taken_over)) = &self.waiting else { return self.target };
        let mut is_exclusive = has_taken_over.load(Ordering::Relaxed);
        if !is_exclusive {
            is_exclusive = self.shard.group.reader().is_exclusive(*session);
            has_taken_over.store(is_exclusive, Ordering::Relaxed);
        }
        ReadTarget { is_exclusive, ..self.target }
    }

    pub(crate) const fn attachment(&self) -> &Arc<Attachment> {
        &self.guard.attachment
    }

    /// Counts a query as in flight until the result is dropped.
    pub(crate) fn begin(&self) -> InFlightRequest {
        InFlightRequest::begin(self.attachment(), clock::now())
    }

    /// Reads into `buf` and counts the read, if this needs no wait. On `None`, the content of `buf`
    /// is unspecified.
    pub(crate) fn read_cached(
        &self,
        offset: u64,
        len: u64,
        buf: &mut Vec<u8>,
    ) -> Option<FinishedRead> {
        let read = CachedRead::plan(&self.shard, self.read_target(), offset, len)?;
        buf.resize(read.len(), 0);
        let read = read.fill(buf)?;
        self.attachment().read(len, read.began, read.finished);
        Some(read)
    }

    /// Starts the leader's trace span for a mutation, as a child of `parent`.
    pub(crate) fn mutation_span(&self, parent: Context, kind: Kind) -> Option<Span> {
        self.leader_span(parent, "lead write", kind)
    }

    /// Starts the leader's trace span for a query, as a child of `parent`.
    pub(crate) fn query_span(&self, parent: Context, query: &Query, kind: Kind) -> Option<Span> {
        self.leader_span(parent, query_span_name(query), kind)
    }

    fn leader_span(&self, parent: Context, name: &'static str, kind: Kind) -> Option<Span> {
        let span = self.shard.hosting.tracer.child_of(parent, name, kind)?;
        let volume = i64::try_from(self.target.id.0).unwrap_or(i64::MAX);
        let span = span.with("cinderblock.shard", i64::from(self.shard.group.shard().0));
        Some(span.with("cinderblock.volume.id", volume))
    }

    /// Reserves disk space for a mutation and proposes it. `trace` is the leader's span.
    ///
    /// If the mutation waits for space, a throttle or other volumes, it comes back in
    /// [`AttachmentEvent::Reserved`]. The caller must pass that mutation to [`Self::propose`].
    pub(crate) async fn mutate(
        &self,
        header: &CommandHeader,
        command: Bytes,
        share: BudgetShare,
        trace: Option<Span>,
    ) -> Result<(), GroupStopped> {
        let (reservations, space) = (&self.shard.hosting.reservations, self.shard.group.space());
        let arrived_ns = clock::now().0;
        let bytes = written_bytes(header);
        let throttle = self.shard.group.write_throttle();
        let is_throttled = bytes > 0 && throttle.record_write(header.volume, header.offset, bytes);
        let is_paced = !reservations.checkpoints.range_pace().try_admit(header);
        let reservation =
            if is_throttled || is_paced { None } else { reservations.try_reserve(space, header) };
        let seq = header.seq;
        let mutation = |reservation: SpaceGuard| ReservedMutation {
            seq,
            command,
            share,
            reservation,
            turn: None,
            arrived_ns,
            trace,
        };
        if let Some(reservation) = reservation {
            return self.propose_reserved(header, mutation(Box::new(reservation)), None).await;
        }
        self.reserve_later(*header, mutation(Box::new(())), Delays { is_throttled, is_paced });
        Ok(())
    }

    /// Starts a task that replaces the reservation of `mutation`, and sends the result as an event.
    fn reserve_later(&self, header: CommandHeader, mut mutation: ReservedMutation, delays: Delays) {
        let (reservations, answers) =
            (self.shard.hosting.reservations.clone(), self.answers.clone());
        let (shard, range_turn) = (self.shard.clone(), Arc::clone(&self.range_turn));
        self.shard.hosting.shutdown.spawn(async move {
            let group = &shard.group;
            if delays.is_throttled {
                group.write_throttle().acquire(written_bytes(&header)).await;
            }
            let mut range = AdmittedRange::default();
            if delays.is_paced {
                let checkpoints = &reservations.checkpoints;
                let pace = checkpoints.range_pace();
                tokio::select! {
                    it = pace.admit(checkpoints, group, &range_turn, &header) => range = it,
                    () = answers.closed() => return,
                }
                mutation.command = range.mark(group.reader(), mutation.command);
            }
            let (space, reader) = (group.space(), group.reader());
            let reservation = match reservations.try_reserve(space, &header) {
                Some(reservation) => Ok(Box::new((reservation, range)) as SpaceGuard),
                None => tokio::select! {
                    result = reservations.reserve(space, reader, &header, range) => {
                        result.map(|reservation| Box::new(reservation) as SpaceGuard)
                    }
                    // This wait can last as long as a disk is full. The next leader reserves again.
                    () = answers.closed() => return,
                },
            };
            let answered = match reservation {
                Ok(reservation) => {
                    AttachmentEvent::Reserved(ReservedMutation { reservation, ..mutation })
                }
                Err(_) if shard.has_given_away(header.volume) => AttachmentEvent::Lost,
                Err(failed) => {
                    if let Some(span) = &mut mutation.trace {
                        span.error(failed.reason());
                    }
                    AttachmentEvent::Refused { seq: header.seq, failed }
                }
            };
            // A dropped attachment needs no reply.
            let _ = answers.try_send(answered);
        });
    }

    /// Proposes a mutation whose space is reserved. If a snapshot has made the reservation too
    /// small, the space is reserved again, and another [`AttachmentEvent::Reserved`] follows.
    pub(crate) async fn propose(&self, mut reserved: ReservedMutation) -> Result<(), GroupStopped> {
        let turn = self.entrance.take_turn(&mut reserved);
        if self.refuse_if_damaged(reserved.seq, &reserved.command) {
            return Ok(());
        }
        let header = header_of(&reserved.command);
        let exact = reserved.reservation.downcast_ref::<ExactReservation>();
        let held = exact.map(|exact| exact.ticket.check());
        if matches!(held, Some(None)) {
            let unreserved = ReservedMutation { reservation: Box::new(()), ..reserved };
            self.reserve_later(header, unreserved, Delays::default());
            return Ok(());
        }
        self.propose_reserved(&header, reserved, turn).await
    }

    /// Verifies a mutation that may have waited in memory for a long time. No follower would store
    /// a damaged entry, so the entry would block the shard.
    fn refuse_if_damaged(&self, seq: u64, command: &Bytes) -> bool {
        let is_damaged = !is_intact(command);
        if is_damaged {
            error!(volume = self.target.id.0, "a write was damaged in memory, and fails");
            // A dropped attachment needs no reply.
            let _ =
                self.answers.try_send(AttachmentEvent::Refused { seq, failed: RequestFailure::Io });
        }
        is_damaged
    }

    async fn propose_reserved(
        &self,
        header: &CommandHeader,
        reserved: ReservedMutation,
        turn: Option<Turn>,
    ) -> Result<(), GroupStopped> {
        let bytes = written_bytes(header);
        let admitted = match turn {
            Some(turn) => Some((reserved, turn)),
            None => self.entrance.enter(reserved, bytes),
        };
        let Some((reserved, mut turn)) = admitted else { return Ok(()) };
        let _until_proposed = turn.unproposed.take();
        let ReservedMutation { seq, command, share, reservation, arrived_ns, trace, .. } = reserved;
        let keeps_edges =
            || reservation.downcast_ref::<ExactReservation>().is_some_and(|it| it.keeps_edges);
        let zeroes_edges = trim::has_edges(header) && !keeps_edges();
        let command =
            if zeroes_edges { trim::with_zeroed_edges(header, &command) } else { command };
        let in_flight = InFlightRequest::begin(self.attachment(), Timestamp(arrived_ns));
        let reservation = MutationReservation {
            _share: share,
            _space: reservation,
            _turn: turn,
            in_flight,
            bytes,
            trace,
        };
        let reply = Reply::Session { answers: self.answers.clone(), seq, reservation };
        self.shard.group.propose(command, reply).await
    }
}

impl LocalAttachment for HostedAttachment {
    fn mutate(
        &self,
        command: Bytes,
        share: BudgetShare,
        trace: Option<Context>,
    ) -> BoxFuture<'_, Result<(), GroupStopped>> {
        let header = header_of(&command);
        // A relay verifies its mutations when they arrive.
        if self.refuse_if_damaged(header.seq, &command) {
            return Box::pin(std::future::ready(Ok(())));
        }
        let trace = trace.and_then(|parent| self.mutation_span(parent, Kind::Internal));
        Box::pin(async move { self.mutate(&header, command, share, trace).await })
    }

    fn propose(&self, reserved: ReservedMutation) -> BoxFuture<'_, Result<(), GroupStopped>> {
        Box::pin(self.propose(reserved))
    }

    fn ask_credit(&self, wanted: Credit) {
        self.shard.grant_credit(self.attachment(), wanted);
    }

    fn require(&mut self, entry: EntryId) {
        if let Some(needed) = &mut self.target.follows {
            *needed = entry;
        }
    }

    fn query(&self, id: QueryId, query: Query, trace: Option<Context>) {
        if self.follows_at_cordoned_node() {
            // A dropped attachment needs no reply.
            let _ = self.answers.try_send(AttachmentEvent::Lost);
            return;
        }
        let span = trace.and_then(|parent| self.query_span(parent, &query, Kind::Internal));
        let trace = span.as_ref().map(Span::context);
        let local_query =
            LocalQuery { shard: self.shard.clone(), target: self.read_target(), query, trace };
        let permit = self.shard.permit(local_query.target);
        let arrived = permit.as_ref().map_or_else(clock::now, Permit::since);
        let in_flight = InFlightRequest::begin(self.attachment(), arrived);
        let mut answer = QueryReply::new(self.answers.clone(), id, in_flight, query);
        answer.trace = span;
        let Some((permit, thread)) =
            permit.and_then(|it| Some((it, local_query.try_take_thread()?)))
        else {
            self.shard.hosting.shutdown.spawn(answer.run(local_query));
            return;
        };
        let runtime = tokio::runtime::Handle::current();
        spawn_blocking(move || match local_query.answer_blocking(&permit, thread) {
            Some(data) => answer.send(AttachmentEvent::Query { id, result: Ok(data) }),
            None => drop(runtime.spawn(answer.run(local_query))),
        });
    }

    fn try_read(&self, offset: u64, len: u64, holes: bool, data: &mut ReadBuffer) -> bool {
        let Some(read) = self.read_cached(offset, len, &mut data.bytes) else { return false };
        data.runs = read.runs(holes);
        true
    }

    fn record_delivery(&self, sent_at: Instant) {
        self.shard.hosting.replies.delivered(sent_at.elapsed());
    }
}

/// Returns the name of the leader's span for a query.
pub(crate) const fn query_span_name(query: &Query) -> &'static str {
    match query {
        Query::Read { .. } => "lead read",
        Query::BlockStatus { .. } => "lead block-status",
    }
}

/// Bytes that a mutation writes.
const fn written_bytes(header: &CommandHeader) -> u64 {
    match header.kind {
        CommandKind::Write => header.length,
        _ => 0,
    }
}

/// Decodes the header of a command that this process has built or validated.
fn header_of(command: &Bytes) -> CommandHeader {
    match decode_all(command).next() {
        Some(Ok(decoded)) => decoded.header,
        other => unreachable!("this process built an invalid command: {other:?}"),
    }
}

/// Sends the reply to a query when dropped. The default reply is an I/O error, so that the query is
/// answered even after a panic.
struct QueryReply {
    answers: mpsc::Sender<AttachmentEvent>,
    answered: Option<AttachmentEvent>,
    id: QueryId,
    in_flight: Option<InFlightRequest>,
    /// The length of a read. `None` for other queries, which are not counted.
    read_bytes: Option<u64>,
    /// The leader's span, if the query is traced.
    trace: Option<Span>,
}

impl QueryReply {
    fn new(
        answers: mpsc::Sender<AttachmentEvent>,
        id: QueryId,
        in_flight: InFlightRequest,
        query: Query,
    ) -> Self {
        let failed = AttachmentEvent::Query { id, result: Err(RequestFailure::Io) };
        let read_bytes = match query {
            Query::Read { len, .. } => Some(len),
            Query::BlockStatus { .. } => None,
        };
        let (answered, in_flight) = (Some(failed), Some(in_flight));
        Self { answers, answered, id, in_flight, read_bytes, trace: None }
    }

    fn send(mut self, answered: AttachmentEvent) {
        self.answered = Some(answered);
    }

    async fn run(self, local_query: LocalQuery) {
        let id = self.id;
        match local_query.answer().await {
            Ok(data) => self.send(AttachmentEvent::Query { id, result: Ok(data) }),
            Err(QueryError::Failed(failed)) => {
                self.send(AttachmentEvent::Query { id, result: Err(failed) });
            }
            Err(QueryError::Lost) => self.send(AttachmentEvent::Lost),
        }
    }
}

impl Drop for QueryReply {
    fn drop(&mut self) {
        if let Some(answered) = self.answered.take() {
            if let (Some(span), AttachmentEvent::Query { result: Err(failed), .. }) =
                (&mut self.trace, &answered)
            {
                span.error(failed.reason());
            }
            let is_read = matches!(answered, AttachmentEvent::Query { result: Ok(_), .. });
            if let (Some(in_flight), Some(bytes), true) =
                (self.in_flight.take(), self.read_bytes, is_read)
            {
                in_flight.read(bytes, clock::now());
            }
            // Fails only if the attachment is gone, because the channel has capacity for all
            // replies.
            let _ = self.answers.try_send(answered);
        }
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::{Epoch, SessionId, VolumeId};

    use super::super::attachments::Attachments;
    use super::*;
    use crate::group::attachment::IoTotals;

    #[tokio::test]
    async fn work_that_panics_is_answered_with_an_error() {
        let (answers, mut answered) = mpsc::channel(1);
        let caller = nbd_relay::Caller::default();
        let (session, epoch, volume) = (SessionId(1), Epoch(1), VolumeId(1));
        let attaching = AttachRequest { session, epoch, volume, caller };
        let guard = Attachments::default().register(attaching, answers.clone());
        let in_flight = InFlightRequest::begin(&guard.attachment, clock::now());
        let query = Query::Read { offset: 0, len: 4096, holes: false };
        let answer = QueryReply::new(answers, QueryId(3), in_flight, query);
        let work = spawn_blocking(move || {
            let _answer = answer;
            panic!("deliberate panic");
        });
        assert!(work.await.is_err());
        let answered = answered.recv().await.unwrap();
        assert!(matches!(
            answered,
            AttachmentEvent::Query { id: QueryId(3), result: Err(RequestFailure::Io) }
        ));
        assert_eq!(guard.attachment.totals(), IoTotals::default(), "it was not answered");
        assert_eq!(guard.attachment.pending(), 0);
    }
}
