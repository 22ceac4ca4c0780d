//! Reads and block status. A local replica serves small cached reads inline. All other queries go
//! through the session.

use std::ops::Range;

use nbd_proto::limits::BLOCK_STATUS_EXTENTS_MAX;
use nbd_proto::{CommandKind, Extent, NbdError, ReplyTo};
use nbd_relay::Run;
use nbd_service::trace::Span;
use nbd_session::Query;

use super::super::in_flight::PendingRequest;
use super::super::trace;
use super::{Connection, message, status_bytes};
use crate::attachment::ReadData;
use crate::budget::{BytePermit, SMALL_REQUEST_BYTES_MAX};
use crate::limits::{INLINE_READ_BYTES_MAX, OUTPUT_BYTES_MAX, READ_WINDOW_BYTES_MAX};

/// Data up to this length is copied into the reply buffer instead of being queued separately.
const COPIED_REPLY_BYTES_MAX: usize = 64 << 10;

impl Connection {
    pub(super) fn begin_read(
        &mut self,
        to: ReplyTo,
        (offset, len): (u64, u64),
        dont_fragment: bool,
        permit: BytePermit,
        trace: Option<Span>,
    ) {
        let mut pending = PendingRequest::new(to, CommandKind::Read, len);
        let in_chunks = self.encoder.can_send_holes() && !dont_fragment;
        if len <= INLINE_READ_BYTES_MAX && self.read_inline(to, offset, len, in_chunks) {
            self.output.hold(permit);
            trace::read_inline(trace, pending.since);
            return self.front.metrics.request(CommandKind::Read, len, pending.since.elapsed());
        }
        pending.permit = Some(permit);
        pending.reply_bytes = usize::try_from(len).unwrap_or(usize::MAX);
        self.expect_reply(pending.reply_bytes);
        let context = trace::decoded(trace.as_ref());
        pending.trace = trace;
        let token = self.in_flight.insert(pending);
        if in_chunks {
            self.client.read_in_pieces((offset, len), true, token, context);
        } else {
            self.client.query(Query::Read { offset, len, holes: false }, token, context);
        }
    }

    /// Counts the reply of a new query, and chooses the read window. A client that stalls keeps its
    /// window's memory, so the window is wide only while other clients can spare that memory.
    /// A slow client gains nothing from a wide window, and its backlog would delay a hand-off.
    fn expect_reply(&mut self, bytes: usize) {
        self.reading_bytes += bytes;
        let is_wide = bytes as u64 > SMALL_REQUEST_BYTES_MAX
            && !self.output.is_blocked()
            && self.client.is_attached()
            && self.budget.is_plentiful();
        self.read_window = if is_wide { READ_WINDOW_BYTES_MAX } else { OUTPUT_BYTES_MAX };
    }

    /// Answers a read from a local replica's cache. Returns `false` if this would need a wait.
    fn read_inline(&mut self, to: ReplyTo, offset: u64, len: u64, holes: bool) -> bool {
        let mut data = std::mem::take(&mut self.scratch);
        let done = self.client.try_read(offset, len, holes, &mut data);
        if done {
            self.send_runs(to, 0, &data.runs, true, |output, range| {
                output.buffer().extend_from_slice(&data.bytes[range]);
            });
        }
        self.scratch = data;
        done
    }

    /// Queues a non-final piece that starts `at` bytes into the read. The piece holds its share of
    /// the budget until it is sent, so that data unread by a slow client stays accounted for.
    pub(super) fn send_piece(&mut self, token: usize, at: u64, data: ReadData) {
        let len = data.bytes.len();
        let (to, share) = self.in_flight.reply_queued(token, len);
        self.reading_bytes -= len;
        self.send_read(to, at, data, false);
        if let Some(share) = share {
            self.output.hold(share);
        }
    }

    /// Fails a read whose first `at` bytes are already queued.
    pub(super) fn abort_read(
        &mut self,
        to: ReplyTo,
        at: u64,
        error: NbdError,
        trace: Option<Span>,
    ) {
        if let Some(mut span) = trace {
            span.error(message(error));
        }
        self.front.metrics.failed.increment(1);
        let out = self.output.buffer();
        self.encoder.read_error_after_data(out, &to, to.offset + at, error, message(error));
    }

    /// Queues data that starts `at` bytes into the read. `last` marks the end of the read.
    pub(super) fn send_read(&mut self, to: ReplyTo, at: u64, data: ReadData, last: bool) {
        let ReadData { bytes, runs } = data;
        self.send_runs(to, at, &runs, last, |output, range| {
            if range.len() <= COPIED_REPLY_BYTES_MAX {
                output.buffer().extend_from_slice(&bytes[range]);
            } else {
                output.push(bytes.slice(range));
            }
        });
    }

    /// Queues one reply chunk per run; `send_data` queues a run's bytes. The runs start `at` bytes
    /// into the read. `last` marks the end of the read.
    fn send_runs(
        &mut self,
        to: ReplyTo,
        at: u64,
        runs: &[Run],
        last: bool,
        mut send_data: impl FnMut(&mut super::Output, Range<usize>),
    ) {
        for (number, Run { range, is_zero }) in runs.iter().enumerate() {
            let (at, len) = (to.offset + at + range.start as u64, range.len() as u64);
            let last = last && number == runs.len() - 1;
            let out = self.output.buffer();
            if *is_zero {
                self.encoder.read_hole(out, &to, at, len, last);
            } else {
                self.encoder.read_prefix(out, &to, at, len, last);
                send_data(&mut self.output, range.clone());
            }
        }
    }

    pub(super) fn begin_status(
        &mut self,
        to: ReplyTo,
        (offset, len): (u64, u64),
        req_one: bool,
        permit: BytePermit,
        trace: Option<Span>,
    ) {
        let mut pending = PendingRequest::new(to, CommandKind::BlockStatus, len);
        pending.permit = Some(permit);
        pending.reply_bytes = usize::try_from(status_bytes(len, req_one)).unwrap_or(usize::MAX);
        self.expect_reply(pending.reply_bytes);
        let context = trace::decoded(trace.as_ref());
        pending.trace = trace;
        let token = self.in_flight.insert(pending);
        let extents_max = if req_one { 1 } else { BLOCK_STATUS_EXTENTS_MAX };
        let extents_max = u32::try_from(extents_max).unwrap_or(u32::MAX);
        self.client.query(Query::BlockStatus { offset, len, extents_max }, token, context);
    }
}

pub(super) const fn extent(extent: nbd_model::Extent) -> Extent {
    Extent { len: extent.len, hole: extent.status.hole, zero: extent.status.zero }
}
