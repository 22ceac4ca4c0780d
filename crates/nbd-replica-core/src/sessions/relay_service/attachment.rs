//! Serves one attachment of a front end in another process.
//!
//! One task handles the whole relay, as for a local client. A mutation costs only the hand-off to
//! the group task, and cached reads of up to 1 MiB run inline. The task stops reading from a caller
//! that does not read its replies.

mod local_reads;

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use nbd_front::limits::{
    INLINE_READ_BYTES_MAX, MUTATIONS_IN_FLIGHT_MAX, NOTIFICATIONS_MAX, OUTPUT_BYTES_MAX,
    SLOW_CLIENT_TIMEOUT, is_slow,
};
use nbd_front::{
    AttachRequest, AttachmentEvent, BufferPool, ByteBudget, BytePermit, GroupStopped,
    LocalAttachment as _, ReceiveStatus, RelayStream, RunError, Subject,
};
use nbd_model::command::COMMAND_HEADER_BYTES;
use nbd_model::{CommandHeader, Epoch, LogIndex, Outcome, SessionId, ShardId, encode_open_session};
use nbd_proto::limits::BLOCK_STATUS_EXTENTS_MAX;
use nbd_relay::{
    ALIVE_INTERVAL, AttachReply, FromCaller, FromLeader, Hello, LeaseNotice, PIECE_BYTES_MAX,
    put_bytes,
};
use nbd_rpc::CallRefusal;
use nbd_service::trace::{Context, Kind, Span};
use nbd_session::{Query, QueryId};
use tokio::io::Ready;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::piece::CachedPiece;
use super::query::{PieceContent, QueryTask, ReplyPiece};
use super::{HELLO_TIMEOUT, RelayEnd, Shared, caller, send};
use crate::group::clock;
use crate::running::RunningReplica;
use crate::sessions::hosted::read::CachedRead;
use crate::sessions::hosted::{HostedAttachment, HostedShard, query_span_name};

/// Maximum number of unanswered queries of a session. More than any client may have in flight.
const QUERIES_MAX: usize = 256;

/// Maximum number of running queries of a session. Each works on a piece of at most 1 MiB.
const QUERIES_AT_ONCE: usize = 8;

/// Capacity of the reply queue: all in-flight requests, and the notifications.
const ANSWERS_MAX: usize = MUTATIONS_IN_FLIGHT_MAX + QUERIES_MAX + NOTIFICATIONS_MAX;

/// Capacity of the queue of reply pieces, which have at most 1 MiB each.
const PIECES_MAX: usize = 8;

/// Requests to start before the task handles replies and output again.
const BATCH_REQUESTS_MAX: usize = 64;

/// Bytes to read inline before the task sends them and lets other tasks run.
const BATCH_READ_BYTES_MAX: u64 = 512 << 10;

/// Reads up to this size are copied into the output, which costs less than a buffer of the pool.
const COPIED_READ_BYTES_MAX: u64 = 16 << 10;

/// Commands up to this size are copied. Otherwise a small command would pin the large receive
/// buffer for as long as its entry is kept.
const OWN_BUFFER_BYTES_MAX: usize = 32 << 10;

fn lost() -> RelayEnd {
    RelayEnd::closed("this replica does not lead the volume's shard any more")
}

fn stopping() -> RelayEnd {
    RelayEnd::closed("this node is stopping")
}

impl From<GroupStopped> for RelayEnd {
    fn from(_: GroupStopped) -> Self {
        stopping()
    }
}

/// Serves a relay whose preamble has been read.
pub(super) async fn serve(shared: &Shared, relay: &mut RelayStream) -> Result<(), RelayEnd> {
    let begin = async {
        let hello = tokio::time::timeout(HELLO_TIMEOUT, hello(relay)).await;
        let (hello, follows) =
            hello.map_err(|_| RelayEnd::closed("timed out waiting for the hello"))??;
        let shard = shard(shared, &hello).map_err(RelayEnd::closed)?;
        caller::admit(shared, &relay.credentials(), &shard.group, &hello)?;
        Ok::<_, RelayEnd>((hello, follows, shard))
    };
    let (hello, follows, replica) = tokio::select! {
        begun = begin => begun?,
        () = shared.shutdown.started() => return Err(stopping()),
    };
    let shard = &replica.hosted;
    if hello.forward
        && let Some(leader) = shard.remote_leader()
    {
        // The output may stop within a frame, so no reason can follow it.
        return tokio::select! {
            forwarded = relay.forward(hello, shared.cluster.security(), &leader) => Ok(forwarded?),
            () = shared.shutdown.started() => Ok(()),
        };
    }
    let reply = tokio::select! {
        reply = open(shard, &hello, follows) => reply?,
        () = shared.shutdown.started() => return Err(stopping()),
    };
    send(relay, FromLeader::AttachReply(reply));
    if reply != AttachReply::Attached {
        relay.try_send()?;
        return Err(RelayEnd::closed("not attached"));
    }
    // The reply leaves together with a revocation of credit, so that no request escapes the limits.
    RelayAttachment::new(shared, &replica, &hello, follows, relay).run().await
}

/// Also returns whether the caller only wants to read from a follower.
async fn hello(relay: &mut RelayStream) -> Result<(Hello, bool), RelayEnd> {
    loop {
        match next(relay)? {
            Some(FromCaller::Hello(hello)) => return Ok((hello, false)),
            Some(FromCaller::Follow(hello)) => return Ok((hello, true)),
            Some(_) => return Err(RelayEnd::closed("the first message must be a hello")),
            None => {
                let ready = relay.ready(true).await?;
                receive(relay, ready)?;
            }
        }
    }
}

/// Decodes the next buffered message, if there is one.
fn next(relay: &mut RelayStream) -> Result<Option<FromCaller>, RelayEnd> {
    let frame = relay.next_frame().map_err(RelayEnd::closed)?;
    frame.map(FromCaller::decode).transpose().map_err(RelayEnd::closed)
}

fn receive(relay: &mut RelayStream, ready: Ready) -> Result<(), RelayEnd> {
    let readable = ready.is_readable() || ready.is_read_closed();
    if readable && relay.receive()? == ReceiveStatus::End {
        return Err(RelayEnd::Disconnected);
    }
    Ok(())
}

/// Finds the addressed shard.
fn shard(shared: &Shared, hello: &Hello) -> Result<Arc<RunningReplica>, CallRefusal> {
    let shard = ShardId(hello.shard);
    // Check the cluster first, because a wrong cluster also explains an unknown shard.
    shared.cluster.check(&hello.cluster, shard)?;
    shared.shards.get(shard).ok_or(CallRefusal::Shard(shard))
}

/// Opens or resumes the session in the log, unless the caller `follows`.
async fn open(shard: &HostedShard, hello: &Hello, follows: bool) -> Result<AttachReply, RelayEnd> {
    if follows {
        let reply = shard.accepts_local_reads().then_some(AttachReply::Attached);
        return reply.ok_or_else(|| RelayEnd::closed("this replica serves no local reads now"));
    }
    if !shard.group.route().borrow().serving {
        return Ok(AttachReply::NotLeader);
    }
    let Hello { session, epoch, volume, owner, .. } = *hello;
    match shard.run(encode_open_session(session, epoch, volume, owner), Subject::Named).await {
        Ok(Outcome::SessionOpened | Outcome::SessionReplaced) => Ok(AttachReply::Attached),
        Ok(Outcome::Rejected(rejection)) => Ok(AttachReply::Rejected(rejection)),
        Ok(other) => unreachable!("{other:?} is not an outcome of opening a session"),
        Err(RunError::NotLeader) => Ok(AttachReply::NotLeader),
        Err(RunError::Lost) => Ok(AttachReply::Lost),
        Err(RunError::Moved(to)) => Ok(AttachReply::Moved(to)),
        Err(RunError::Stopped(stopped)) => Err(stopped.into()),
    }
}

/// Whether the relay can process the next message.
enum InputState {
    Ready,
    /// A mutation waits for its share of the byte budget, and blocks later messages.
    Budget {
        header: CommandHeader,
        command: Bytes,
        trace: Option<Span>,
        share: Pin<Box<dyn Future<Output = BytePermit> + Send>>,
    },
}

/// A session that was opened or resumed here.
struct RelayAttachment<'a> {
    shared: &'a Shared,
    relay: &'a mut RelayStream,
    session: SessionId,
    epoch: Epoch,
    budget: ByteBudget,
    local: HostedAttachment,
    answers: mpsc::Receiver<AttachmentEvent>,
    pieces: mpsc::Receiver<ReplyPiece>,
    pieces_sender: mpsc::Sender<ReplyPiece>,
    input: InputState,
    /// Number of in-flight mutations.
    unanswered: usize,
    /// The last [`LeaseNotice::Position`]. `None` until the caller asks for a lease.
    position: Option<LogIndex>,
    /// Limits the unanswered queries.
    query_permits: Arc<Semaphore>,
    /// Limits the running queries.
    run_permits: Arc<Semaphore>,
    /// Reusable buffer for small reads.
    scratch: Vec<u8>,
    buffers: BufferPool,
    /// Bytes read inline in the current batch of requests.
    batch_read_bytes: u64,
    /// The id and the span of the next request, if it is traced.
    traced: Option<(u64, Span)>,
    /// Ticks every [`ALIVE_INTERVAL`].
    clock: Interval,
    /// While output is pending: the start of the throughput measurement, and the bytes sent until
    /// then.
    pace: Option<(Instant, u64)>,
}

impl<'a> RelayAttachment<'a> {
    fn new(
        shared: &'a Shared,
        replica: &RunningReplica,
        hello: &Hello,
        follows: bool,
        relay: &'a mut RelayStream,
    ) -> Self {
        let Hello { session, epoch, volume, .. } = *hello;
        let caller = hello.caller.clone();
        let attaching = AttachRequest { session, epoch, volume, caller };
        let attach = if follows { HostedAttachment::at_follower } else { HostedAttachment::new };
        let (sender, answers) = mpsc::channel(ANSWERS_MAX);
        let (pieces_sender, pieces) = mpsc::channel(PIECES_MAX);
        let mut clock = tokio::time::interval(ALIVE_INTERVAL);
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            shared,
            relay,
            session,
            epoch,
            budget: replica.relay_budget.clone(),
            local: attach(replica.hosted.clone(), attaching, sender),
            answers,
            pieces,
            pieces_sender,
            input: InputState::Ready,
            unanswered: 0,
            position: None,
            query_permits: Arc::new(Semaphore::new(QUERIES_MAX)),
            run_permits: Arc::new(Semaphore::new(QUERIES_AT_ONCE)),
            scratch: Vec::new(),
            buffers: shared.read_buffers.join(),
            batch_read_bytes: 0,
            traced: None,
            clock,
            pace: None,
        }
    }

    async fn run(mut self) -> Result<(), RelayEnd> {
        let shutdown = self.shared.shutdown.token();
        let mut route = self.local.shard.group.route();
        // For a follower, this ends only when the replica does.
        let leads = self.local.target.follows.is_none();
        let deposed = async move { drop(route.wait_for(|now| leads && !now.serving).await) };
        let mut deposed = pin!(deposed);
        if self.local.offers_leases() {
            send(self.relay, FromLeader::Lease(LeaseNotice::Offer));
        }
        loop {
            while let Ok(answered) = self.answers.try_recv() {
                self.answer(answered).await?;
            }
            let mut more = self.take_input().await?;
            let held_back = !self.has_output_capacity();
            self.relay.try_send()?;
            // Held-back requests may already be buffered, and no socket event would announce them.
            more |= held_back && self.has_output_capacity();
            if more {
                // Let other tasks on this worker run between two bursts of one caller.
                tokio::task::yield_now().await;
            }
            let has_output_capacity = self.has_output_capacity();
            // Buffered requests come first, so that a fast caller cannot make the input grow.
            let reads = has_output_capacity && !more && matches!(self.input, InputState::Ready);
            let has_unanswered =
                self.unanswered > 0 || self.query_permits.available_permits() < QUERIES_MAX;
            tokio::select! {
                Some(answered) = self.answers.recv() => self.answer(answered).await?,
                Some(piece) = self.pieces.recv(), if has_output_capacity => self.send_piece(piece),
                ready = self.relay.ready(reads) => {
                    let ready = ready?;
                    if reads {
                        receive(self.relay, ready)?;
                    }
                }
                share = wait_for_budget(&mut self.input) => self.propose(share).await?,
                _ = self.clock.tick(), if has_unanswered || self.relay.unsent() > 0 => {
                    self.check_pace()?;
                    self.send_keep_alive();
                }
                () = std::future::ready(()), if more => {}
                () = &mut deposed => return Err(lost()),
                () = shutdown.cancelled() => return Err(stopping()),
            }
        }
    }

    fn has_output_capacity(&self) -> bool {
        self.relay.unsent() < OUTPUT_BYTES_MAX
    }

    /// Ends the relay if the caller reads slowly while other requests wait for its memory. NBD
    /// clients have the same limit ([`SLOW_CLIENT_TIMEOUT`]), which a healthy front end easily
    /// meets.
    fn check_pace(&mut self) -> Result<(), RelayEnd> {
        let sent = self.relay.output().sent();
        match self.pace {
            _ if self.relay.unsent() == 0 => self.pace = None,
            None => self.pace = Some((Instant::now(), sent)),
            Some((since, before)) if since.elapsed() >= SLOW_CLIENT_TIMEOUT => {
                if self.relay.output().is_contended() && is_slow(sent - before, since.elapsed()) {
                    return Err(RelayEnd::closed("the session reads its replies too slowly"));
                }
                self.pace = Some((Instant::now(), sent));
            }
            Some(_) => {}
        }
        Ok(())
    }

    fn send_keep_alive(&mut self) {
        // Pending output already serves as a keep-alive.
        if self.relay.unsent() == 0 {
            send(self.relay, FromLeader::Alive);
        }
    }

    /// Starts the buffered requests. Returns `true` if more may be ready.
    async fn take_input(&mut self) -> Result<bool, RelayEnd> {
        self.batch_read_bytes = 0;
        for _ in 0..BATCH_REQUESTS_MAX {
            if self.batch_read_bytes >= BATCH_READ_BYTES_MAX {
                break;
            }
            if !self.has_output_capacity() || !matches!(self.input, InputState::Ready) {
                return Ok(false);
            }
            let Some(message) = next(self.relay)? else { return Ok(false) };
            match message {
                FromCaller::Hello(_) | FromCaller::Follow(_) => {
                    return Err(RelayEnd::closed("a second hello"));
                }
                FromCaller::Mutation { .. } | FromCaller::AskCredit(_)
                    if self.local.target.follows.is_some() =>
                {
                    return Err(RelayEnd::closed("a follower only answers reads"));
                }
                FromCaller::LocalRead(request) => self.local_read(request)?,
                FromCaller::Mutation { header, command } => self.mutate(header, command).await?,
                FromCaller::Query { id, query } => self.query(id, query)?,
                FromCaller::AskCredit(wanted) => {
                    self.local.ask_credit(wanted);
                    // The queue of replies has room for one grant.
                    break;
                }
                FromCaller::Trace { id, trace_id, span_id } => {
                    self.traced = Context::new(trace_id, span_id)
                        .and_then(|parent| self.local.mutation_span(parent, Kind::Server))
                        .map(|span| (id, span));
                }
            }
        }
        Ok(true)
    }

    /// Takes the span of the request `id`, if the caller has announced a trace for it.
    fn trace(&mut self, id: u64) -> Option<Span> {
        let (of, span) = self.traced.take()?;
        drop(span.child_since("decode", span.start()));
        (of == id).then_some(span)
    }

    /// Fails if the caller has abandoned the relay. Call this before each proposal, because the
    /// client may have written newer data through another process.
    fn check_caller(&self) -> Result<(), RelayEnd> {
        if self.relay.has_ended() { Err(RelayEnd::Disconnected) } else { Ok(()) }
    }

    /// Proposes a mutation once it has its share of the byte budget.
    async fn mutate(&mut self, header: CommandHeader, command: Bytes) -> Result<(), RelayEnd> {
        let mine = (header.session, header.epoch, header.volume)
            == (self.session, self.epoch, self.local.target.id);
        if !mine {
            return Err(RelayEnd::closed("a mutation of another session"));
        }
        if self.unanswered >= MUTATIONS_IN_FLIGHT_MAX {
            let (what, limit) = ("unanswered mutations of a session", MUTATIONS_IN_FLIGHT_MAX);
            return Err(RelayEnd::closed(CallRefusal::TooMany { what, limit }));
        }
        self.check_caller()?;
        self.unanswered += 1;
        let trace = self.trace(header.seq);
        let command = match command.len() {
            0..=OWN_BUFFER_BYTES_MAX => Bytes::copy_from_slice(&command),
            _ => command,
        };
        if command.len() <= COMMAND_HEADER_BYTES {
            // A mutation without payload bypasses the budget. Overwrites that wait for disk space
            // may hold the whole budget, and a trim may free that space.
            return Ok(self.local.mutate(&header, command, None, trace).await?);
        }
        let bytes = command.len() as u64;
        let budget = &self.budget;
        if let Some(share) = budget.try_acquire(bytes) {
            return Ok(self.local.mutate(&header, command, Some(Arc::new(share)), trace).await?);
        }
        let budget = budget.clone();
        let share = Box::pin(async move { budget.acquire(bytes).await });
        self.input = InputState::Budget { header, command, trace, share };
        Ok(())
    }

    /// Proposes the mutation that now has its share of the budget.
    async fn propose(&mut self, share: BytePermit) -> Result<(), RelayEnd> {
        self.check_caller()?;
        let before = std::mem::replace(&mut self.input, InputState::Ready);
        if let InputState::Budget { header, command, trace, .. } = before {
            self.local.mutate(&header, command, Some(Arc::new(share)), trace).await?;
        }
        Ok(())
    }

    /// Answers a cached read of up to 1 MiB inline. Starts a task for any other query.
    fn query(&mut self, id: QueryId, query: Query) -> Result<(), RelayEnd> {
        if self.local.follows_at_cordoned_node() {
            return Err(RelayEnd::closed("this node is cordoned"));
        }
        let mut trace = self.trace(id.0);
        if let Some(span) = &mut trace {
            span.rename(query_span_name(&query));
        }
        let query = match query {
            Query::Read { offset, len, holes } if len <= PIECE_BYTES_MAX as u64 => {
                let cache = trace.as_ref().map(|span| span.child("cache"));
                let is_answered = match len {
                    ..=COPIED_READ_BYTES_MAX => self.read_small(id, offset, len, holes),
                    _ => self.read_large(id, offset, len, holes),
                };
                if is_answered {
                    self.batch_read_bytes += len;
                    return Ok(());
                }
                drop(cache);
                query
            }
            Query::Read { .. } => query,
            Query::BlockStatus { offset, len, extents_max } => {
                let most = u32::try_from(BLOCK_STATUS_EXTENTS_MAX).unwrap_or(u32::MAX);
                Query::BlockStatus { offset, len, extents_max: extents_max.min(most) }
            }
        };
        let permit = self.query_permit()?;
        let task = QueryTask {
            id,
            query,
            buffers: self.buffers.clone(),
            shard: self.local.shard.clone(),
            target: self.local.read_target(),
            budget: self.shared.query_budget.clone(),
            pieces: self.pieces_sender.clone(),
            answers: self.local.answers.clone(),
            run_permits: Arc::clone(&self.run_permits),
            in_flight: self.local.begin(),
            trace,
            _permit: permit,
        };
        self.shared.shutdown.spawn(task.run());
        Ok(())
    }

    fn query_permit(&self) -> Result<OwnedSemaphorePermit, RelayEnd> {
        let (what, limit) = ("unanswered queries of a session", QUERIES_MAX);
        let permit = Arc::clone(&self.query_permits).try_acquire_owned();
        permit.map_err(|_| RelayEnd::closed(CallRefusal::TooMany { what, limit }))
    }

    fn read_small(&mut self, id: QueryId, offset: u64, len: u64, holes: bool) -> bool {
        let Some(read) = self.local.read_cached(offset, len, &mut self.scratch) else {
            return false;
        };
        let (runs, crc) = (read.runs(holes), read.checksum(&self.scratch, holes));
        put_bytes(self.relay.output().buffer(), id, &self.scratch, &runs, crc);
        true
    }

    /// Answers a read in one piece. Returns `false` if the read must wait for memory or for data.
    fn read_large(&mut self, id: QueryId, offset: u64, len: u64, holes: bool) -> bool {
        // Only the output's limit bounds shorter reads, so that slow callers never delay them.
        let needs_share = len > INLINE_READ_BYTES_MAX;
        let share = if needs_share { self.shared.query_budget.try_acquire(len) } else { None };
        if needs_share && share.is_none() {
            return false;
        }
        let in_flight = self.local.begin();
        let piece = CachedRead::plan(&self.local.shard, self.local.read_target(), offset, len)
            .and_then(|read| CachedPiece::read(read, holes, &self.buffers));
        let Some(piece) = piece else { return false };
        in_flight.read(len, clock::now());
        piece.put(id, self.relay.output());
        if let Some(share) = share {
            self.relay.output().hold(share);
        }
        true
    }

    /// Queues a piece of a reply. Its share of the budget is released once the piece is sent.
    fn send_piece(&mut self, piece: ReplyPiece) {
        match piece.content {
            PieceContent::Cached(id, cached) => cached.put(id, self.relay.output()),
            PieceContent::Message(message) => send(self.relay, message),
        }
        self.relay.output().hold(piece.share);
    }

    /// Forwards an outcome or a notification to the caller.
    async fn answer(&mut self, answered: AttachmentEvent) -> Result<(), RelayEnd> {
        let mut reply = None;
        let message = match answered {
            AttachmentEvent::Mutation { seq, outcome, trace, sent_at } => {
                reply = trace;
                if let Some(sent_at) = sent_at {
                    self.local.record_delivery(sent_at);
                }
                let result = match outcome {
                    Outcome::Done => Ok(()),
                    Outcome::Rejected(rejection) => Err(rejection),
                    other => unreachable!("{other:?} is not an outcome of a mutation"),
                };
                FromLeader::Applied { seq, result }
            }
            AttachmentEvent::Refused { seq, failed } => FromLeader::Refused { seq, failed },
            AttachmentEvent::Reserved(reserved) => {
                self.check_caller()?;
                return Ok(self.local.propose(reserved).await?);
            }
            AttachmentEvent::Granted(grant) => {
                send(self.relay, FromLeader::Granted(grant));
                return Ok(());
            }
            AttachmentEvent::Lease(notice) => {
                send(self.relay, FromLeader::Lease(notice));
                return Ok(());
            }
            AttachmentEvent::Revoked => {
                send(self.relay, FromLeader::Revoked);
                return Ok(());
            }
            AttachmentEvent::Lost => return Err(lost()),
            AttachmentEvent::Ended => return Err(RelayEnd::Ended),
            AttachmentEvent::Sample(wanted) => {
                let requests = wanted.swap(0, Ordering::Relaxed);
                send(self.relay, FromLeader::Sample { requests });
                return Ok(());
            }
            // Query tasks send their replies through another channel.
            AttachmentEvent::Query { .. } | AttachmentEvent::Piece { .. } => return Ok(()),
        };
        self.unanswered -= 1;
        if self.position.is_some() {
            self.send_position();
        }
        send(self.relay, message);
        drop(reply);
        Ok(())
    }
}

async fn wait_for_budget(input: &mut InputState) -> BytePermit {
    match input {
        InputState::Budget { share, .. } => share.await,
        InputState::Ready => std::future::pending().await,
    }
}
