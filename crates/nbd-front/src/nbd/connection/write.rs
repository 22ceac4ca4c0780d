//! Receives write payloads, and turns them into commands.

use std::sync::Arc;
use std::time::Instant;

use nbd_model::command::WriteBuilder;
use nbd_model::limits::MUTATION_BYTES_MAX;
use nbd_model::{Epoch, SessionId, VolumeId};
use nbd_proto::{CommandKind, ReplyTo};
use nbd_service::trace::Span;

use super::super::in_flight::PendingRequest;
use super::super::trace;
use super::{Connection, ConnectionError, Stage};
use crate::budget::BytePermit;
use crate::limits::OLD_PAYLOAD_MIN;

/// With at least this many bytes missing, the payload is read directly into the mutation's buffer.
pub(super) const DIRECT_READ_BYTES_MIN: usize = 16 << 10;

/// A write whose payload is arriving. Nothing is proposed before the last byte has arrived.
pub(super) struct PayloadStage {
    to: ReplyTo,
    offset: u64,
    pub(super) len: u64,
    first_seq: u64,
    pub(super) permit: BytePermit,
    pub(super) since: Instant,
    /// Volume offset of the next mutation.
    next: u64,
    /// One for each mutation, in order; all but the last are full.
    parts: Vec<WriteBuilder>,
    /// Payload of the last part, in bytes. `filled <= last_len`.
    last_len: usize,
    /// Bytes of the last part received so far.
    pub(super) filled: usize,
    /// The root span, if the request is traced.
    trace: Option<Span>,
}

impl Connection {
    /// Moves received bytes into the payload and submits it once complete. `false` when more input
    /// is needed.
    pub(super) async fn take_payload(&mut self) -> Result<bool, ConnectionError> {
        let Stage::Payload(payload) = &mut self.stage else { unreachable!("only in this stage") };
        loop {
            if payload.unfilled().is_empty() {
                if self.decoder.payload_remaining() == 0 {
                    break;
                }
                let client = &self.client;
                payload.add_part(client.id(), client.epoch(), client.volume());
                continue;
            }
            let taken = self.decoder.take_payload(&mut self.input, payload.unfilled());
            if taken == 0 {
                return Ok(false);
            }
            payload.filled += taken;
        }
        if payload.since.elapsed() >= OLD_PAYLOAD_MIN {
            self.presence.doubt();
        }
        if self.client.may_wait {
            Box::pin(self.take_over()).await?;
        }
        self.confirm_presence().await?;
        let Stage::Payload(payload) = std::mem::replace(&mut self.stage, Stage::Header) else {
            unreachable!("only in this stage")
        };
        let PayloadStage { to, len, first_seq, permit, parts, trace, .. } = payload;
        let reserved = self.client.reserve(parts.len() as u64);
        debug_assert_eq!(reserved, first_seq, "no request starts while a payload arrives");
        let context = trace::decoded(trace.as_ref());
        let pending = PendingRequest {
            parts: parts.len(),
            first_seq: Some(first_seq),
            trace,
            ..PendingRequest::new(to, CommandKind::Write, len)
        };
        let token = self.in_flight.insert(pending);
        let share = Arc::new(permit);
        for (seq, part) in (first_seq..).zip(parts) {
            let share = Some(Arc::clone(&share));
            self.client.submit(seq, part.finish(), token, share, context).await?;
        }
        Ok(true)
    }
}

impl PayloadStage {
    pub(super) fn new(
        to: ReplyTo,
        (offset, len): (u64, u64),
        first_seq: u64,
        permit: BytePermit,
        since: Instant,
        trace: Option<Span>,
    ) -> Self {
        let (next, parts, last_len, filled) = (offset, Vec::new(), 0, 0);
        Self { to, offset, len, first_seq, permit, since, next, parts, last_len, filled, trace }
    }

    /// Adds the next mutation: up to the next mutation boundary of the volume or the request's end.
    fn add_part(&mut self, session: SessionId, epoch: Epoch, volume: VolumeId) {
        let start = self.next;
        let boundary = (start / MUTATION_BYTES_MAX + 1) * MUTATION_BYTES_MAX;
        let end = boundary.min(self.offset + self.len);
        let seq = self.first_seq + self.parts.len() as u64;
        self.parts.push(WriteBuilder::new(session, epoch, seq, volume, start, end - start));
        self.next = end;
        self.last_len = usize::try_from(end - start).unwrap_or(usize::MAX);
        self.filled = 0;
    }

    /// The unfilled rest of the last mutation's payload, which may be empty.
    pub(super) fn unfilled(&mut self) -> &mut [u8] {
        match self.parts.last_mut() {
            Some(part) => &mut part.payload_mut()[self.filled..],
            None => &mut [],
        }
    }

    pub(super) fn unfilled_len(&self) -> usize {
        self.last_len - self.filled
    }
}
