//! Receives write payloads, and turns mutating requests into commands.

use std::sync::Arc;
use std::time::Instant;

use nbd_model::command::{self, WriteBuilder};
use nbd_model::limits::{CHUNK_BYTES, MUTATION_BYTES_MAX, to_usize};
use nbd_model::{CommandKind as LogKind, Epoch, SessionId, VolumeId};
use nbd_proto::{CommandKind, ReplyTo};
use nbd_service::trace::Span;

use super::super::in_flight::PendingRequest;
use super::super::trace;
use super::{Connection, ConnectionError, Stage};
use crate::budget::BytePermit;
use crate::limits::{OLD_PAYLOAD_MIN, RANGE_PART_BYTES, RANGE_PARTS_MAX};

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

    /// Begins a trim, or a write-zeroes with or without `no_hole`.
    pub(super) async fn begin_range(
        &mut self,
        to: ReplyTo,
        kind: LogKind,
        (offset, len): (u64, u64),
        no_hole: bool,
        trace: Option<Span>,
    ) -> Result<(), ConnectionError> {
        if self.client.may_wait {
            Box::pin(self.take_over()).await?;
        }
        self.confirm_presence().await?;
        let parts = range_parts(offset, len);
        let first_seq = self.client.reserve(parts.len() as u64);
        let (id, epoch, volume) = (self.client.id(), self.client.epoch(), self.client.volume());
        let is_trim = kind == LogKind::Trim;
        let kind = if is_trim { CommandKind::Trim } else { CommandKind::WriteZeroes };
        let context = trace::decoded(trace.as_ref());
        let pending = PendingRequest {
            parts: parts.len(),
            first_seq: Some(first_seq),
            trace,
            ..PendingRequest::new(to, kind, len)
        };
        let token = self.in_flight.insert(pending);
        for (seq, (offset, len)) in (first_seq..).zip(parts) {
            let command = if is_trim {
                command::encode_trim(id, epoch, seq, volume, offset, len)
            } else {
                command::encode_write_zeroes(id, epoch, seq, volume, offset, len, no_hole)
            };
            self.client.submit(seq, command, token, None, context).await?;
        }
        Ok(())
    }
}

/// The offset and length of each mutation of a trim or write-zeroes. One checkpoint flushes a whole
/// mutation, so the leader can pace only a request that comes in parts.
pub(super) fn range_parts(offset: u64, len: u64) -> impl ExactSizeIterator<Item = (u64, u64)> {
    let step = len.div_ceil(RANGE_PARTS_MAX).max(1).next_multiple_of(RANGE_PART_BYTES);
    let (count, end) = (to_usize(len.div_ceil(step).max(1)), offset.saturating_add(len));
    // A trim ignores a block that two parts share.
    let aligned = offset - offset % CHUNK_BYTES;
    let start = move |part: usize| match part {
        0 => offset,
        _ if part == count => end,
        _ => aligned.saturating_add(part as u64 * step),
    };
    (0..count).map(move |part| (start(part), start(part + 1).saturating_sub(start(part))))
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

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn only_a_range_above_4_gib_has_parts_and_they_meet_between_chunks() {
        let parts = |offset, len| Vec::from_iter(range_parts(offset, len));
        assert_eq!(parts(512, 4 * GIB), [(512, 4 * GIB)]);
        assert_eq!(parts(512, 4 * GIB + 1), [(512, 4 * GIB - 512), (4 * GIB, 513)]);
        for len in [513 * GIB, (64 << 40) - 5000] {
            let parts = parts(5000, len);
            assert!((65..=128).contains(&parts.len()), "{} parts", parts.len());
            assert_eq!(parts.iter().map(|part| part.1).sum::<u64>(), len);
            for [(offset, len), (next, _)] in parts.array_windows() {
                assert!(offset + len == *next && next.is_multiple_of(CHUNK_BYTES));
            }
        }
    }
}
