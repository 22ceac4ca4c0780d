//! The transmission phase of one connection: requests in, proposals and reads out, replies back as
//! they complete.
//!
//! One task owns the whole connection. With a local leader, the only task switch of a request is to
//! the group task. The [`SessionClient`] keeps pending requests and follows leader changes:
//!
//! ```text
//!            ┌────────────────── connection task ──────────────────┐
//!  socket ──▶│ input ─▶ decode ─▶ payload ─▶ SessionClient ────────│──▶ group task, or leader
//!            │            │                                        │       │
//!            │            └─▶ read (page cache) ─▶ output ─────────│──▶ socket
//!            │                     │ else           ▲              │       │
//!            │                     ▼                └─ events ◀────────────┘
//!            └──────────── blocking pool ─────────────────▲────────┘
//!                              └──────────────────────────┘
//! ```
//!
//! A [hand-off](super::handover) to another process happens between two requests. A
//! connection with TLS is never handed off.
//!
//! The task stops reading at [`REQUESTS_IN_FLIGHT_MAX`] in-flight requests, when its shard's byte
//! budget is exhausted, at a limit of its volume, or when the client leaves replies unread. All its
//! other work continues.
//!
//! The connection ends when:
//!
//! - the client leaves ([`presence`]) or violates the protocol,
//! - the client blocks others ([`slow_client`]),
//! - the client's machine stops responding ([`PeerWatch`]), or
//! - the process shuts down, in which case started requests are answered first.
//!
//! [`REQUESTS_IN_FLIGHT_MAX`]: crate::limits::REQUESTS_IN_FLIGHT_MAX

mod errors;
mod presence;
mod range;
mod read;
mod size;
mod slow_client;
mod splits;
#[cfg(test)]
mod tests;
mod waiting;
mod write;
mod writer_reports;

use std::future::Future;
use std::io;
use std::net::Shutdown;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::BytesMut;
use nbd_model::limits::{BLOCK_BYTES, MUTATION_BYTES_MAX};
use nbd_net::{PeerWatch, SILENCE_MAX};
use nbd_planted::{Fault, is_planted};
use nbd_proto::limits::BLOCK_STATUS_EXTENTS_MAX;
use nbd_proto::{
    Command, CommandKind, Decoded, NbdError, Negotiated, RefusedRequest, ReplyEncoder, ReplyTo,
    Request, RequestDecoder, TransmissionError,
};
use nbd_relay::{Credit, RequestFailure};
use nbd_service::trace::Span;
use nbd_tls::Stream;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info};

use self::errors::{failure_error, message, outcome_error};
use self::presence::Presence;
use self::size::{SizeLookup, SizeLookups};
use self::slow_client::ReplyProgress;
use self::write::{DIRECT_READ_BYTES_MIN, PayloadStage};
use self::writer_reports::WriterReports;
use super::Front;
use super::handover::hand_off::{HandOff, HandOffResult};
use super::handover::{SessionSnapshot, UNREAD_BYTES_MAX};
use super::in_flight::{ClearedRange, InFlight, PendingRequest};
use super::trace::RequestTraces;
use crate::attachment::ReadBuffer;
use crate::budget::{ByteBudget, BytePermit};
use crate::limits::{INPUT_READ_BYTES, LINGER, OUTPUT_BYTES_MAX, SLOW_CLIENT_RATE_MIN, STALL_POLL};
use crate::loopback;
use crate::output::Output;
use crate::route::GroupStopped;
use crate::sessions::{BackendAddress, Meter};
use crate::shard_client::{SessionClient, SessionError, SessionEvent, Signal};

/// Bytes that one extent of a block status takes, in memory and in the widest reply.
const STATUS_EXTENT_BYTES: u64 = 40;

/// Maximum requests decoded in a row before completions and output are handled again.
const BATCH_REQUESTS_MAX: usize = 64;

/// A connection whose handshake is done.
#[derive(Debug)]
pub(super) struct Attached {
    pub(super) stream: Stream,
    /// Bytes already received after the handshake.
    pub(super) input: BytesMut,
    pub(super) negotiated: Negotiated,
    pub(super) client: SessionClient,
    pub(super) meter: Meter,
    pub(super) front: Arc<Front>,
}

/// Serves the connection until it ends. Returns the session for the caller to close, or `None`
/// after a hand-off.
pub(super) async fn run(attached: Attached) -> Option<SessionClient> {
    let size = attached.negotiated.export.size;
    info!(size, volume = attached.client.volume().0, "attached");
    let mut connection = Connection::new(attached);
    match connection.run().await {
        Ok(ConnectionEnd::Closed) => info!("detached"),
        Ok(ConnectionEnd::HandedOver) => {
            info!("handed over to another process");
            return None;
        }
        // The client's in-flight requests have an unknown outcome, so log the reason as an error.
        Err(ConnectionError::Client(end @ (SessionError::Ended(_) | SessionError::Damaged)))
            if !connection.in_flight.is_empty() =>
        {
            error!(reason = %end, in_flight = connection.in_flight.len(), "connection ended");
        }
        Err(end) => info!(reason = %end, "connection ended"),
    }
    // Shut down explicitly: a close sends no FIN while a frozen process holds a copy of the socket.
    let _ = SockRef::from(&connection.stream).shutdown(Shutdown::Both);
    Some(connection.client)
}

/// How a connection ended without an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionEnd {
    /// The client left, or the process stops.
    Closed,
    /// Another process now owns the client.
    HandedOver,
}

/// Why a connection ended abnormally.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("{0}")]
    Protocol(#[from] TransmissionError),
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the client left in the middle of a request")]
    Truncated,
    #[error("the client left before receiving its replies")]
    Left,
    #[error("the client's machine has not answered for {SILENCE_MAX:?}")]
    MachineGone,
    #[error(
        "the client is slower than {SLOW_CLIENT_RATE_MIN} bytes a second while others wait for \
         memory"
    )]
    TooSlow,
    #[error("{0}")]
    Client(#[from] SessionError),
}

impl From<GroupStopped> for ConnectionError {
    fn from(stopped: GroupStopped) -> Self {
        Self::Client(stopped.into())
    }
}

/// The state of the connection's input side.
enum Stage {
    /// Expecting a request header.
    Header,
    /// The next request ends after the last known end of the volume, which may have grown.
    Size(SizeLookup),
    /// A request that waits for its share of the byte budget.
    Budget { request: Request, permit: Pin<Box<dyn Future<Output = BytePermit> + Send>> },
    /// A request that waits because too many others are in flight.
    Capacity { request: Request },
    /// A request that waits for a limit of its volume. It holds no memory yet.
    Limit { request: Request, due: Option<tokio::time::Instant> },
    /// Receiving the payload of a write.
    Payload(PayloadStage),
    /// Nothing more is read: the client has left or the process shuts down.
    Closing,
}

struct Connection {
    stream: Stream,
    peer_watch: PeerWatch,
    input: BytesMut,
    decoder: RequestDecoder,
    encoder: ReplyEncoder,
    context: Option<u32>,
    negotiated: Negotiated,
    client: SessionClient,
    meter: Meter,
    /// The memory budget of the volume's shard.
    budget: ByteBudget,
    /// Bytes received since the handshake.
    received: u64,
    /// The attachment's change count when the meter was last updated.
    metered_changes: u64,
    front: Arc<Front>,
    hand_off: HandOff,
    stage: Stage,
    /// Memory of a request that waits for a limit. Only a planted fault takes any.
    hoarded: Option<BytePermit>,
    in_flight: InFlight,
    output: Output,
    presence: Presence,
    /// Expected reply bytes of in-flight queries.
    reading_bytes: usize,
    /// Limits the sum of `reading_bytes` and the unsent output. Each query sets the limit anew.
    read_window: usize,
    /// Reusable buffer for small reads.
    scratch: ReadBuffer,
    traces: RequestTraces,
    reply_progress: ReplyProgress,
    size_lookups: SizeLookups,
    writer_reports: Option<WriterReports>,
}

impl Connection {
    fn new(attached: Attached) -> Self {
        let Attached { stream, input, negotiated, client, meter, front } = attached;
        let budget = front.shards.budget(client.shard().id());
        let hand_off =
            if stream.is_tls() { HandOff::encrypted(&front) } else { HandOff::new(&front) };
        loopback::disable_pacing(stream.tcp());
        Self {
            peer_watch: PeerWatch::new(stream.tcp()),
            stream,
            received: input.len() as u64,
            input,
            decoder: RequestDecoder::new(&negotiated),
            encoder: ReplyEncoder::new(&negotiated),
            context: negotiated.allocation_context,
            presence: Presence::new(negotiated.replies),
            metered_changes: client.status().changes(),
            traces: RequestTraces::new(&front.tracer, &client),
            reply_progress: ReplyProgress::default(),
            size_lookups: SizeLookups::default(),
            writer_reports: WriterReports::new(&client),
            negotiated,
            client,
            meter,
            hand_off,
            budget,
            front,
            stage: Stage::Header,
            hoarded: None,
            in_flight: InFlight::default(),
            output: Output::default(),
            reading_bytes: 0,
            read_window: OUTPUT_BYTES_MAX,
            scratch: ReadBuffer::default(),
        }
    }

    async fn run(&mut self) -> Result<ConnectionEnd, ConnectionError> {
        let shutdown = self.front.shutdown.token();
        let served = self.serve(&shutdown).await;
        self.update_meter();
        if matches!(served, Err(ConnectionError::Left | ConnectionError::Io(_))) {
            self.skip_to_disconnect();
        }
        if let Err(end) = &served {
            self.in_flight.traces().for_each(|span| span.error(end.to_string()));
        }
        let end = served?;
        if end == ConnectionEnd::Closed {
            // Lingering fails if the client is already gone, which is harmless.
            let _ = self.linger().await;
        }
        Ok(end)
    }

    async fn serve(
        &mut self,
        shutdown: &CancellationToken,
    ) -> Result<ConnectionEnd, ConnectionError> {
        loop {
            while let Some(signal) = self.client.try_next() {
                self.handle_signal(signal).await?;
                // Start sending a large read while its later pieces still arrive.
                if self.output.len() >= OUTPUT_BYTES_MAX {
                    self.output.try_send(&self.stream)?;
                }
            }
            if self.has_ambiguous_eof() {
                self.confirm_presence().await?;
            }
            let mut more = self.process_input().await?;
            let held_back = !self.output_has_capacity();
            self.output.try_send(&self.stream)?;
            // Held-back requests may already be buffered, and no socket event would announce them.
            more |= held_back && self.output_has_capacity();
            self.reply_progress.update(&self.output);
            self.check_slow_client()?;
            self.update_meter();
            if matches!(self.stage, Stage::Closing)
                && self.in_flight.is_empty()
                && self.output.is_empty()
            {
                return Ok(ConnectionEnd::Closed);
            }
            if self.can_hand_off() {
                if self.offer().await == HandOffResult::Gone {
                    return Ok(ConnectionEnd::HandedOver);
                }
                // Held-back requests may already be buffered.
                more = true;
            } else if self.is_stuck() {
                self.hand_off.postpone();
                more = true;
            }
            if more {
                // Let other tasks on this worker run between two bursts of one client.
                tokio::task::yield_now().await;
                continue;
            }
            self.wait(shutdown).await?;
        }
    }

    /// Waits for the next event and handles it.
    async fn wait(&mut self, shutdown: &CancellationToken) -> Result<(), ConnectionError> {
        let closing = matches!(self.stage, Stage::Closing);
        let (reads, interest) = (self.reads(), self.interest());
        let polls = self.may_be_slow() || self.may_miss_eof();
        self.note_reads();
        let watched = self.hand_off.watches_shutdown();
        let reports = self.writer_reports.is_some();
        let mut unblocked = None;
        tokio::select! {
            signal = self.client.wait() => self.handle_signal(signal).await?,
            ready = self.stream.ready(interest) => {
                let ready = ready?;
                self.note_ready(ready)?;
                if reads && ready.is_readable() {
                    self.receive()?;
                }
            }
            ready = stage_ready(&mut self.stage) => unblocked = Some(ready?),
            () = shutdown.cancelled(), if !closing && !watched => self.close(),
            () = self.hand_off.advance(), if !closing => {}
            () = tokio::time::sleep(STALL_POLL), if polls => self.probe_client()?,
            () = WriterReports::run(&mut self.writer_reports, self.stream.tcp()), if reports => {}
            () = self.peer_watch.until_gone(self.stream.tcp()) => {
                return Err(ConnectionError::MachineGone);
            }
        }
        match unblocked {
            Some(StageReady::Size(size)) => self.resume_with_size(size).await?,
            Some(StageReady::Memory(permit)) => {
                let stage = std::mem::replace(&mut self.stage, Stage::Header);
                if let Stage::Budget { request, .. } = stage {
                    self.begin(request, Some(permit)).await?;
                }
            }
            Some(StageReady::Credit) | None => {}
        }
        self.traces.record_leader_change(&self.client, &mut self.in_flight);
        Ok(())
    }

    /// Stops reading. An incomplete payload never takes effect. A request that has not started gets
    /// no reply: a reconnecting client repeats it, whereas an error would reach the file system.
    fn close(&mut self) {
        self.stage = Stage::Closing;
        self.hand_off.cancel();
        if let Some(mut span) = self.traces.take_root() {
            span.error("the server is shutting down");
        }
    }

    /// Whether the next request is left unread for the process that takes over.
    fn is_held_back(&self) -> bool {
        self.hand_off.is_due() && self.decoder.is_between_requests()
    }

    /// Whether the connection is quiescent and can be handed off. A request that waits for the
    /// volume's size prevents this: the new process would not know that the request may be stale.
    fn can_hand_off(&self) -> bool {
        self.is_held_back()
            && matches!(self.stage, Stage::Header)
            && self.in_flight.is_empty()
            && self.output.is_empty()
            && self.input.len() <= UNREAD_BYTES_MAX
    }

    /// Whether quiescing would waste a hand-off permit, because requests wait for a leader.
    fn is_stuck(&self) -> bool {
        let waits = !self.client.is_idle() || matches!(self.stage, Stage::Size(_));
        self.hand_off.is_due() && !self.client.is_attached() && waits
    }

    async fn offer(&mut self) -> HandOffResult {
        debug_assert!(self.client.is_idle(), "the session has no pending requests");
        debug_assert_eq!(self.output.ahead(), 0, "no reply is partly sent");
        let snapshot = SessionSnapshot {
            id: self.client.id(),
            epoch: self.client.epoch(),
            next_seq: self.client.next_seq(),
            volume: self.client.volume(),
            may_wait: self.client.may_wait,
            origin: self.client.shard().origin(),
            negotiated: self.negotiated.clone(),
            input: self.input.clone().freeze(),
        };
        self.hand_off.offer(self.stream.tcp(), &snapshot).await
    }

    /// Lets the last replies arrive: closing a socket that has unread input would discard them.
    async fn linger(&mut self) -> io::Result<()> {
        let discard = async {
            self.stream.shutdown().await?;
            loop {
                self.input.clear();
                if self.stream.read_buf(&mut self.input).await? == 0 {
                    return Ok(());
                }
            }
        };
        tokio::time::timeout(LINGER, discard).await.unwrap_or(Ok(()))
    }

    fn output_has_capacity(&self) -> bool {
        let unsent = self.output.len();
        unsent < OUTPUT_BYTES_MAX && unsent + self.reading_bytes < self.read_window
    }

    /// Whether the connection currently accepts input.
    fn reads(&self) -> bool {
        match &self.stage {
            Stage::Header => self.output_has_capacity() && !self.is_held_back(),
            Stage::Payload(_) => true,
            Stage::Size(_)
            | Stage::Budget { .. }
            | Stage::Capacity { .. }
            | Stage::Limit { .. }
            | Stage::Closing => false,
        }
    }

    /// Updates the session list and the metrics.
    fn update_meter(&mut self) {
        self.meter.update(self.received, self.output.sent(), self.in_flight.len());
        let status = self.client.status();
        if status.changes() != self.metered_changes {
            self.metered_changes = status.changes();
            self.meter.attached(status.leader().map(BackendAddress::from));
            self.follow_shard();
        }
    }

    /// Reads from the socket: into the payload's own buffer when a large one is arriving, else into
    /// `input`.
    fn receive(&mut self) -> Result<(), ConnectionError> {
        let received = match &mut self.stage {
            Stage::Payload(payload)
                if self.input.is_empty() && payload.unfilled_len() >= DIRECT_READ_BYTES_MIN =>
            {
                let received = self.stream.try_read(payload.unfilled());
                if let Ok(count @ 1..) = received {
                    self.decoder.payload_received(count);
                    payload.filled += count;
                }
                received
            }
            _ => self.stream.receive(&mut self.input, INPUT_READ_BYTES),
        };
        match received {
            Ok(0) if matches!(self.stage, Stage::Payload(_)) || !self.input.is_empty() => {
                Err(ConnectionError::Truncated)
            }
            Ok(0) => {
                debug!("client closed its sending side");
                self.presence.ended();
                self.close();
                Ok(())
            }
            Ok(count) => {
                self.received += count as u64;
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Decodes and starts buffered requests. Returns `true` if more may be ready.
    async fn process_input(&mut self) -> Result<bool, ConnectionError> {
        for _ in 0..BATCH_REQUESTS_MAX {
            if self.in_flight.is_part_due() {
                Box::pin(self.continue_range()).await?;
            }
            match &mut self.stage {
                Stage::Closing | Stage::Size(_) | Stage::Budget { .. } => return Ok(false),
                Stage::Payload(_) => {
                    if !self.take_payload().await? {
                        return Ok(false);
                    }
                }
                Stage::Capacity { .. } | Stage::Limit { .. } => {
                    let (Stage::Capacity { request } | Stage::Limit { request, .. }) =
                        std::mem::replace(&mut self.stage, Stage::Header)
                    else {
                        unreachable!("matched above")
                    };
                    if !self.admit(request).await? {
                        return Ok(false);
                    }
                }
                Stage::Header => {
                    if !self.output_has_capacity() || self.is_held_back() || !self.decode().await? {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    /// Decodes one request. Returns `false` if the request must wait or more input is needed.
    async fn decode(&mut self) -> Result<bool, ConnectionError> {
        if self.decoder.is_past_end(&self.input) && !self.has_current_size() {
            self.stage = Stage::Size(self.look_up_size());
            return Ok(false);
        }
        self.decode_with_known_size().await
    }

    /// Decodes one request against the known volume size, without asking the leader.
    async fn decode_with_known_size(&mut self) -> Result<bool, ConnectionError> {
        match self.decoder.decode(&mut self.input)? {
            Decoded::NeedMore => return Ok(false),
            Decoded::Disconnect => {
                self.client.note_disconnect();
                self.close();
            }
            Decoded::Refused(refused) => self.refuse(&refused),
            Decoded::Request(request) => {
                self.traces.sample(&self.front.tracer, &request.command, &self.client);
                return self.admit(request).await;
            }
        }
        Ok(true)
    }

    fn refuse(&mut self, refused: &RefusedRequest) {
        debug!(command = ?refused.command, error = ?refused.error, refused.message,
               "request refused");
        self.front.metrics.refused.increment(1);
        let to = refused.reply_to();
        self.encoder.error(self.output.buffer(), &to, refused.error, refused.message);
    }

    /// Starts a request if the limits allow. Returns `false` if the request must wait.
    async fn admit(&mut self, request: Request) -> Result<bool, ConnectionError> {
        let (mutations, bytes) = cost(&request.command);
        if !self.in_flight.has_capacity(self.client.next_seq(), mutations) {
            self.stage = Stage::Capacity { request };
            return Ok(false);
        }
        // A hand-off waits only briefly for this one request, so the request may exceed the limit.
        if !self.client.try_pay(credit_for(&request.command)) && !self.hand_off.is_due() {
            if is_planted(Fault::LimitStarves) && self.hoarded.is_none() {
                self.hoarded = self.try_acquire(bytes);
            }
            self.stage = Stage::Limit { request, due: self.client.credit_due() };
            return Ok(false);
        }
        self.hoarded = None;
        let permit = match bytes {
            0 => None,
            bytes => match self.try_acquire(bytes) {
                Some(permit) => Some(permit),
                None => {
                    let budget = self.budget.clone();
                    let permit = Box::pin(async move {
                        match mutations {
                            0 => budget.acquire_for_read(bytes).await,
                            _ => budget.acquire(bytes).await,
                        }
                    });
                    self.stage = Stage::Budget { request, permit };
                    return Ok(false);
                }
            },
        };
        self.begin(request, permit).await?;
        Ok(true)
    }

    /// Acquires memory without waiting. Only sessions with a leader may use the budget's common
    /// half.
    fn try_acquire(&self, bytes: u64) -> Option<BytePermit> {
        if self.client.is_attached() {
            self.budget.try_acquire(bytes)
        } else {
            self.budget.try_acquire_own(bytes)
        }
    }

    /// Starts an admitted request.
    async fn begin(
        &mut self,
        request: Request,
        permit: Option<BytePermit>,
    ) -> Result<(), ConnectionError> {
        let to = request.reply_to();
        let since = Instant::now();
        let trace = self.traces.take_root();
        match (request.command, permit) {
            (Command::Write { offset, len }, Some(permit)) => {
                let first_seq = self.client.next_seq();
                let payload = PayloadStage::new(to, (offset, len), first_seq, permit, since, trace);
                self.stage = Stage::Payload(payload);
            }
            (Command::Read { offset, len, dont_fragment }, Some(permit)) => {
                self.begin_read(to, (offset, len), dont_fragment, permit, trace);
            }
            (Command::Trim { offset, len }, _) if len > 0 => {
                self.begin_range(to, ClearedRange { offset, len, no_hole: None }, trace).await?;
            }
            (Command::WriteZeroes { offset, len, no_hole }, _) if len > 0 => {
                self.begin_range(to, ClearedRange { offset, len, no_hole: Some(no_hole) }, trace)
                    .await?;
            }
            (Command::BlockStatus { offset, len, req_one }, Some(permit)) => {
                self.begin_status(to, (offset, len), req_one, permit, trace);
            }
            (Command::Flush, _) if is_planted(Fault::FlushTakesOver) => {
                Box::pin(self.take_over()).await?;
                self.done(to, CommandKind::Flush, 0, since);
            }
            // Flush, cache and zero-length requests need no work: acknowledged writes are already
            // durable, and there is no cache to warm.
            (command, _) => self.done(to, command.kind(), 0, since),
        }
        Ok(())
    }

    fn done(&mut self, to: ReplyTo, kind: CommandKind, len: u64, since: Instant) {
        self.front.metrics.request(kind, len, since.elapsed());
        self.encoder.done(self.output.buffer(), &to);
    }

    fn fail(&mut self, to: ReplyTo, error: NbdError, trace: Option<Span>) {
        if let Some(mut span) = trace {
            span.error(message(error));
        }
        self.front.metrics.failed.increment(1);
        self.encoder.error(self.output.buffer(), &to, error, message(error));
    }

    async fn handle_signal(&mut self, signal: Signal) -> Result<(), ConnectionError> {
        self.confirm_presence_before(&signal).await?;
        if let Some(event) = self.client.handle(signal).await? {
            self.complete(event);
        }
        Ok(())
    }

    fn complete(&mut self, event: SessionEvent) {
        match event {
            SessionEvent::Mutation { token, outcome } => {
                let error = outcome_error(&outcome, self.in_flight.past_end_error(token));
                self.finish(token, error);
            }
            SessionEvent::Refused { token, failed: RequestFailure::PastEnd } => {
                self.finish(token, Some(self.in_flight.past_end_error(token)));
            }
            SessionEvent::Refused { token, failed } => {
                self.finish(token, Some(failure_error(failed)))
            }
            SessionEvent::Sample { requests } => self.traces.trace_next(requests),
            SessionEvent::Piece { token, at, data } => self.send_piece(token, at, data),
            SessionEvent::Read { token, at, result } => {
                if let Some((pending, data)) = self.finish_query(token, at, result) {
                    self.send_read(pending.to, at, data, true);
                    self.query_replied(pending);
                }
            }
            SessionEvent::Status { token, result } => {
                let Some((pending, extents)) = self.finish_query(token, 0, result) else { return };
                let Some(context) = self.context else {
                    return self.fail(pending.to, NbdError::Io, pending.trace);
                };
                let extents: Vec<_> = extents.into_iter().map(read::extent).collect();
                let out = self.output.buffer();
                self.encoder.block_status(out, &pending.to, context, &extents, true);
                self.query_replied(pending);
            }
        }
    }

    /// Finishes one mutation of a request, and replies after the last one.
    fn finish(&mut self, token: usize, error: Option<NbdError>) {
        if let Some(pending) = self.in_flight.finish_part(token, error) {
            self.answer(pending);
        }
    }

    /// Finishes a query. Returns its data, or queues an error reply. The first `at` bytes of the
    /// reply are already queued.
    fn finish_query<T>(
        &mut self,
        token: usize,
        at: u64,
        result: Result<T, RequestFailure>,
    ) -> Option<(PendingRequest, T)> {
        let error = result.as_ref().err().map(|failed| failure_error(*failed));
        let pending = self.in_flight.finish_part(token, error)?;
        self.reading_bytes -= pending.reply_bytes;
        match (result, error) {
            (Ok(data), _) => return Some((pending, data)),
            (Err(_), error) => {
                let error = error.unwrap_or(NbdError::Io);
                match at {
                    0 => self.fail(pending.to, error, pending.trace),
                    _ => self.abort_read(pending.to, at, error, pending.trace),
                }
            }
        }
        None
    }

    /// Records a query's queued reply, and holds its permit until the reply is sent.
    fn query_replied(&mut self, mut pending: PendingRequest) {
        if let Some(permit) = pending.permit.take() {
            self.output.hold(permit);
        }
        self.front.metrics.request(pending.kind, pending.len, pending.since.elapsed());
    }

    /// Replies to a request whose mutations have all finished.
    fn answer(&mut self, pending: PendingRequest) {
        match pending.error {
            None => self.done(pending.to, pending.kind, pending.len, pending.since),
            Some(error) => self.fail(pending.to, error, pending.trace),
        }
    }
}

/// The number of mutations and budget bytes that a request needs.
fn cost(command: &Command) -> (usize, u64) {
    match *command {
        Command::Write { offset, len } if len > 0 => {
            let first = offset / MUTATION_BYTES_MAX;
            let last = (offset + len - 1) / MUTATION_BYTES_MAX;
            (usize::try_from(last - first + 1).unwrap_or(usize::MAX), len)
        }
        Command::Read { len, .. } => (0, len),
        Command::Trim { .. } | Command::WriteZeroes { .. } => (1, 0),
        Command::BlockStatus { len, req_one, .. } => (0, status_bytes(len, req_one)),
        _ => (0, 0),
    }
}

/// What a request counts towards the limits of its volume.
const fn credit_for(command: &Command) -> Credit {
    match *command {
        Command::Read { len, .. } | Command::Write { len, .. } => {
            Credit { requests: 1, bytes: len }
        }
        Command::Trim { .. } | Command::WriteZeroes { .. } | Command::BlockStatus { .. } => {
            Credit { requests: 1, bytes: 0 }
        }
        _ => Credit::NONE,
    }
}

/// The result that a blocked stage waited for.
enum StageReady {
    Credit,
    Memory(BytePermit),
    Size(Option<u64>),
}

async fn stage_ready(stage: &mut Stage) -> Result<StageReady, GroupStopped> {
    match stage {
        Stage::Budget { permit, .. } => Ok(StageReady::Memory(permit.await)),
        Stage::Size(size) => size.await.map(StageReady::Size),
        Stage::Limit { due: Some(due), .. } => {
            tokio::time::sleep_until(*due).await;
            Ok(StageReady::Credit)
        }
        _ => std::future::pending().await,
    }
}

/// Upper bound on the reply size of a block status request.
fn status_bytes(len: u64, req_one: bool) -> u64 {
    let extents = if req_one { 1 } else { len.div_ceil(BLOCK_BYTES) + 1 };
    extents.min(BLOCK_STATUS_EXTENTS_MAX as u64) * STATUS_EXTENT_BYTES
}
