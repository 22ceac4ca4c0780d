//! Turns trims and write-zeroes into commands.
//!
//! One checkpoint flushes a whole command, so the leader can pace only a request that comes in
//! parts. A long request takes minutes. Its parts go a few at a time, and the connection serves
//! other requests between them. It thus also notices a client that has left.

use nbd_model::command;
use nbd_model::limits::{CHUNK_BYTES, to_usize};
use nbd_proto::{CommandKind, ReplyTo};
use nbd_service::trace::{Context, Span};

use super::super::in_flight::{ClearedRange, PendingRequest};
use super::super::trace;
use super::{Connection, ConnectionError, Stage};
use crate::limits::{RANGE_PART_BYTES, RANGE_PARTS_MAX};

impl Connection {
    /// Begins a trim or write-zeroes.
    pub(super) async fn begin_range(
        &mut self,
        to: ReplyTo,
        range: ClearedRange,
        trace: Option<Span>,
    ) -> Result<(), ConnectionError> {
        if self.client.may_wait {
            Box::pin(self.take_over()).await?;
        }
        self.confirm_presence().await?;
        let kind = range.no_hole.map_or(CommandKind::Trim, |_| CommandKind::WriteZeroes);
        let context = trace::decoded(trace.as_ref());
        let pending = PendingRequest { trace, ..PendingRequest::new(to, kind, range.len) };
        let token = self.in_flight.insert(pending);
        self.submit_parts(token, range, context).await
    }

    /// Submits the next parts of the requests whose earlier parts have finished.
    pub(super) async fn continue_ranges(&mut self) -> Result<(), ConnectionError> {
        // An admitted write counts on the next sequence numbers.
        while !matches!(self.stage, Stage::Payload(_) | Stage::Budget { .. })
            && let Some((token, rest)) =
                self.in_flight.take_rest(self.client.next_seq(), to_usize(RANGE_PARTS_MAX))
        {
            self.confirm_presence().await?;
            self.submit_parts(token, rest, None).await?;
        }
        Ok(())
    }

    async fn submit_parts(
        &mut self,
        token: usize,
        range: ClearedRange,
        context: Option<Context>,
    ) -> Result<(), ConnectionError> {
        let (parts, begun) =
            (first_parts(range.offset, range.len), first_len(range.offset, range.len));
        let rest = ClearedRange { offset: range.offset + begun, len: range.len - begun, ..range };
        let first_seq = self.client.reserve(parts.len() as u64);
        self.in_flight.add_parts(token, (first_seq, parts.len()), (rest.len > 0).then_some(rest));
        let (id, epoch, volume) = (self.client.id(), self.client.epoch(), self.client.volume());
        for (seq, (offset, len)) in (first_seq..).zip(parts) {
            let command = match range.no_hole {
                None => command::encode_trim(id, epoch, seq, volume, offset, len),
                Some(no_hole) => {
                    command::encode_write_zeroes(id, epoch, seq, volume, offset, len, no_hole)
                }
            };
            self.client.submit(seq, command, token, None, context).await?;
        }
        Ok(())
    }
}

/// The bytes that [`first_parts`] cover.
const fn first_len(offset: u64, len: u64) -> u64 {
    let len_max = RANGE_PARTS_MAX * RANGE_PART_BYTES;
    if len > len_max { len_max - offset % CHUNK_BYTES } else { len }
}

/// The offset and length of the mutations with which a range begins.
pub(super) fn first_parts(offset: u64, len: u64) -> impl ExactSizeIterator<Item = (u64, u64)> {
    let len = first_len(offset, len);
    let (count, end) =
        (to_usize(len.div_ceil(RANGE_PART_BYTES).max(1)), offset.saturating_add(len));
    // A trim ignores a block that two parts share.
    let aligned = offset - offset % CHUNK_BYTES;
    let start = move |part: usize| match part {
        0 => offset,
        _ if part == count => end,
        _ => aligned.saturating_add(part as u64 * RANGE_PART_BYTES),
    };
    (0..count).map(move |part| (start(part), start(part + 1).saturating_sub(start(part))))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn only_a_range_above_4_gib_has_parts_and_they_meet_between_chunks() {
        let parts = |offset, len| Vec::from_iter(first_parts(offset, len));
        assert_eq!(parts(512, 4 * GIB), [(512, 4 * GIB)]);
        assert_eq!(parts(512, 4 * GIB + 1), [(512, 4 * GIB - 512), (4 * GIB, 513)]);
        let whole = |part| (part * 4 * GIB, 4 * GIB);
        for len in [16 * GIB + 1, (64 << 40) - 5000] {
            assert_eq!(parts(5000, len), [(5000, 4 * GIB - 5000), whole(1), whole(2), whole(3)]);
            assert_eq!(first_len(5000, len), 16 * GIB - 5000);
        }
    }
}
