//! A connection's in-flight requests, indexed by token.

use std::collections::{BTreeSet, VecDeque};
use std::time::Instant;

use nbd_model::limits::CHUNK_BYTES;
use nbd_proto::{CommandKind, NbdError, ReplyTo};
use nbd_service::trace::Span;

use crate::budget::BytePermit;
use crate::limits::{MUTATIONS_IN_FLIGHT_MAX, RANGE_PART_BYTES, REQUESTS_IN_FLIGHT_MAX};

/// A trim or write-zeroes, or a part of one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClearedRange {
    pub(crate) offset: u64,
    pub(crate) len: u64,
    /// `None` for a trim.
    pub(crate) no_hole: Option<bool>,
}

impl ClearedRange {
    /// Cuts off the first part. Parts meet between chunks, because a trim ignores a shared block.
    const fn take_part(&mut self) -> Self {
        let aligned = RANGE_PART_BYTES - self.offset % CHUNK_BYTES;
        let part =
            Self { len: if self.len > RANGE_PART_BYTES { aligned } else { self.len }, ..*self };
        self.offset += part.len;
        self.len -= part.len;
        part
    }
}

/// One request that was accepted and not yet answered.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    pub(crate) to: ReplyTo,
    pub(crate) kind: CommandKind,
    /// Bytes the request covers.
    pub(crate) len: u64,
    /// Mutations (or other pieces of work) still to finish. The reply goes out at 0.
    pub(crate) parts: usize,
    /// Sequence number of the request's first mutation.
    pub(crate) first_seq: Option<u64>,
    /// The first error of any part.
    pub(crate) error: Option<NbdError>,
    /// The request's share of the byte budget, held until the reply.
    pub(crate) permit: Option<BytePermit>,
    /// Expected reply bytes that are not queued for sending yet.
    pub(crate) reply_bytes: usize,
    pub(crate) since: Instant,
    /// The root span of a traced request, which ends with the reply.
    pub(crate) trace: Option<Span>,
}

impl PendingRequest {
    /// A single-part request that starts now.
    pub(crate) fn new(to: ReplyTo, kind: CommandKind, len: u64) -> Self {
        Self {
            to,
            kind,
            len,
            parts: 1,
            first_seq: None,
            error: None,
            permit: None,
            reply_bytes: 0,
            since: Instant::now(),
            trace: None,
        }
    }
}

/// A connection's in-flight requests, bounded by [`REQUESTS_IN_FLIGHT_MAX`] and
/// [`MUTATIONS_IN_FLIGHT_MAX`].
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    slots: Vec<Option<PendingRequest>>,
    free: Vec<usize>,
    /// The first sequence number of each mutating request. New numbers must stay within one result
    /// window of the smallest, so that the state machine can always detect duplicates.
    seqs: BTreeSet<u64>,
    /// The long ranges, with what they have yet to submit. Only the first has a part in flight.
    ranges: VecDeque<(usize, ClearedRange)>,
    is_part_in_flight: bool,
}

impl InFlight {
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// The root spans of the traced requests.
    pub(crate) fn traces(&mut self) -> impl Iterator<Item = &mut Span> {
        self.slots.iter_mut().flatten().filter_map(|pending| pending.trace.as_mut())
    }

    /// Whether a request with `mutations` mutations, numbered from `next_seq`, fits the limits.
    pub(crate) fn has_capacity(&self, next_seq: u64, mutations: usize) -> bool {
        // A due part comes first, or a stream of writes could keep it waiting for ever.
        self.len() < REQUESTS_IN_FLIGHT_MAX
            && (mutations == 0 || !self.is_part_due())
            && self.fits_window(next_seq, mutations)
    }

    fn fits_window(&self, next_seq: u64, mutations: usize) -> bool {
        let oldest = self.seqs.first().copied().unwrap_or(next_seq);
        let span = (next_seq - oldest).saturating_add(mutations as u64);
        span <= MUTATIONS_IN_FLIGHT_MAX as u64
    }

    pub(crate) fn insert(&mut self, pending: PendingRequest) -> usize {
        if let Some(seq) = pending.first_seq {
            self.seqs.insert(seq);
        }
        if let Some(token) = self.free.pop() {
            self.slots[token] = Some(pending);
            return token;
        }
        self.slots.push(Some(pending));
        self.slots.len() - 1
    }

    /// Inserts a request whose parts come from [`Self::next_part`].
    pub(crate) fn insert_range(&mut self, pending: PendingRequest, range: ClearedRange) {
        let token = self.insert(pending);
        self.ranges.push_back((token, range));
    }

    pub(crate) fn is_part_due(&self) -> bool {
        !self.ranges.is_empty() && !self.is_part_in_flight
    }

    /// The due part and its request, if the window has room. The caller must submit it as `seq`.
    pub(crate) fn next_part(&mut self, seq: u64) -> Option<(usize, ClearedRange)> {
        let may_start = self.is_part_due() && self.fits_window(seq, 1);
        let (token, rest) = self.ranges.front_mut().filter(|_| may_start)?;
        let pending = self.slots[*token].as_mut()?;
        (pending.first_seq, pending.parts, self.is_part_in_flight) = (Some(seq), 1, true);
        self.seqs.insert(seq);
        Some((*token, rest.take_part()))
    }

    /// Records that `bytes` of a reply are queued. Returns the reply address and the part of the
    /// request's permit that covers these bytes.
    ///
    /// A reply can exceed its permit. The last bytes then get the permit, so that a stalled client
    /// cannot release it while the rest of the reply waits in memory.
    pub(crate) fn reply_queued(
        &mut self,
        token: usize,
        bytes: usize,
    ) -> (ReplyTo, Option<BytePermit>) {
        let Some(pending) = &mut self.slots[token] else {
            panic!("request {token} is not in flight");
        };
        pending.reply_bytes -= bytes;
        let share = pending.permit.as_mut().map(|permit| {
            let surplus = permit.bytes().saturating_sub(pending.reply_bytes);
            permit.split(bytes.min(surplus) as u64)
        });
        (pending.to, share)
    }

    /// The error for a mutation past the end of the volume: `EINVAL` for a trim, else `ENOSPC`.
    pub(crate) fn past_end_error(&self, token: usize) -> NbdError {
        match &self.slots[token] {
            Some(PendingRequest { kind: CommandKind::Trim, .. }) => NbdError::Inval,
            _ => NbdError::NoSpc,
        }
    }

    /// Finishes one part. Removes and returns the request after its last part. An error drops the
    /// rest of a long range.
    pub(crate) fn finish_part(
        &mut self,
        token: usize,
        error: Option<NbdError>,
    ) -> Option<PendingRequest> {
        let Some(pending) = &mut self.slots[token] else {
            panic!("request {token} was finished twice");
        };
        pending.error = pending.error.or(error);
        pending.parts -= 1;
        if pending.parts > 0 {
            return None;
        }
        if let Some(seq) = pending.first_seq {
            self.seqs.remove(&seq);
        }
        if let Some((_, rest)) = self.ranges.front().filter(|(first, _)| *first == token) {
            self.is_part_in_flight = false;
            if rest.len > 0 && pending.error.is_none() {
                return None;
            }
            self.ranges.pop_front();
        }
        self.free.push(token);
        self.slots[token].take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending(parts: usize, first_seq: Option<u64>) -> PendingRequest {
        let to = ReplyTo { cookie: 0, offset: 0 };
        PendingRequest { parts, first_seq, ..PendingRequest::new(to, CommandKind::Write, 0) }
    }

    #[test]
    fn a_request_ends_with_its_last_part_and_keeps_its_first_error() {
        let mut table = InFlight::default();
        let token = table.insert(pending(3, Some(1)));
        assert!(table.finish_part(token, None).is_none());
        assert!(table.finish_part(token, Some(NbdError::NoSpc)).is_none());
        let done = table.finish_part(token, Some(NbdError::Io)).unwrap();
        assert_eq!(done.error, Some(NbdError::NoSpc));
        assert!(table.is_empty());
    }

    /// A mutation that waits, for example for disk space, must stay within the result window.
    /// Otherwise it would count as a duplicate and be answered without taking effect.
    #[test]
    fn a_waiting_mutation_holds_back_those_a_window_later() {
        let mut table = InFlight::default();
        let oldest = table.insert(pending(1, Some(1)));
        let window = MUTATIONS_IN_FLIGHT_MAX as u64;
        for seq in 2..=window {
            assert!(table.has_capacity(seq, 1));
            let token = table.insert(pending(1, Some(seq)));
            table.finish_part(token, None).unwrap();
        }
        assert!(!table.has_capacity(window + 1, 1));
        table.finish_part(oldest, None).unwrap();
        assert!(table.has_capacity(window + 1, 1));
    }

    const GIB: u64 = 1 << 30;

    const fn trim(offset: u64, len: u64) -> ClearedRange {
        ClearedRange { offset, len, no_hole: None }
    }

    // Bug: several parts waited at the leader, and no byte was left to probe the client for each.
    #[test]
    fn long_ranges_have_one_part_in_flight_and_their_parts_meet_between_chunks() {
        let mut table = InFlight::default();
        table.insert_range(pending(1, None), trim(512, 8 * GIB - 511));
        table.insert_range(pending(1, None), trim(0, 64 * GIB));
        for (seq, part, error, ends) in [
            (1, trim(512, 4 * GIB - 512), None, false),
            (2, trim(4 * GIB, 4 * GIB), None, false),
            (3, trim(8 * GIB, 1), None, true),
            (4, trim(0, 4 * GIB), Some(NbdError::NoSpc), true),
        ] {
            let (token, found) = table.next_part(seq).unwrap();
            assert_eq!((found, table.next_part(seq + 1)), (part, None));
            assert_eq!(table.finish_part(token, error).is_some(), ends);
        }
        assert!(table.is_empty() && !table.is_part_due());
    }

    #[test]
    fn a_part_waits_for_the_window_and_comes_before_new_mutations() {
        let (mut table, seq) = (InFlight::default(), MUTATIONS_IN_FLIGHT_MAX as u64 + 1);
        let write = table.insert(pending(1, Some(1)));
        table.insert_range(pending(1, None), trim(0, 64 * GIB));
        assert_eq!(table.next_part(seq), None);
        table.finish_part(write, None).unwrap();
        assert!(!table.has_capacity(seq, 1) && table.has_capacity(seq, 0));
        assert!(table.next_part(seq).is_some() && table.has_capacity(seq + 1, 1));
    }

    #[tokio::test]
    async fn the_last_pieces_of_an_oversized_reply_hold_its_permit() {
        let permit = crate::budget::ByteBudget::new(1 << 20).acquire(100).await;
        let mut table = InFlight::default();
        let request = PendingRequest { permit: Some(permit), reply_bytes: 240, ..pending(1, None) };
        let token = table.insert(request);
        let shares = [80; 3].map(|bytes| table.reply_queued(token, bytes).1.unwrap().bytes());
        assert_eq!(shares, [0, 20, 80]);
    }

    #[test]
    fn requests_are_bounded() {
        let mut table = InFlight::default();
        for _ in 0..REQUESTS_IN_FLIGHT_MAX {
            assert!(table.has_capacity(1, 0));
            table.insert(pending(1, None));
        }
        assert!(!table.has_capacity(1, 0));
    }
}
