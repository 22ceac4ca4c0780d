//! A connection's in-flight requests, indexed by token.

use std::collections::{BTreeSet, VecDeque};
use std::time::Instant;

use nbd_proto::{CommandKind, NbdError, ReplyTo};
use nbd_service::trace::Span;

use crate::budget::BytePermit;
use crate::limits::{MUTATIONS_IN_FLIGHT_MAX, REQUESTS_IN_FLIGHT_MAX};

/// A trim or write-zeroes, or the rest of one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClearedRange {
    pub(crate) offset: u64,
    pub(crate) len: u64,
    /// `None` for a trim.
    pub(crate) no_hole: Option<bool>,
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
    /// What a long trim or write-zeroes must clear after its present parts.
    pub(crate) rest: Option<Box<ClearedRange>>,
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
            rest: None,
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
    /// The requests that have no part in flight, with their rests.
    rests: VecDeque<(usize, ClearedRange)>,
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
        // The rests come first, or a stream of writes could keep them waiting for ever.
        self.len() < REQUESTS_IN_FLIGHT_MAX
            && (mutations == 0 || self.rests.is_empty())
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

    pub(crate) fn has_rests(&self) -> bool {
        !self.rests.is_empty()
    }

    /// The next request with a rest, if the window has room for `mutations` more. The caller must
    /// pass it to [`Self::add_parts`].
    pub(crate) fn take_rest(
        &mut self,
        next_seq: u64,
        mutations: usize,
    ) -> Option<(usize, ClearedRange)> {
        let fits = self.fits_window(next_seq, mutations);
        self.rests.pop_front_if(|_| fits)
    }

    /// Gives a request without parts in flight its next ones.
    pub(crate) fn add_parts(
        &mut self,
        token: usize,
        (first_seq, parts): (u64, usize),
        rest: Option<ClearedRange>,
    ) {
        let Some(pending) = &mut self.slots[token] else {
            panic!("request {token} is not in flight");
        };
        (pending.first_seq, pending.parts) = (Some(first_seq), parts);
        pending.rest = rest.map(Box::new);
        self.seqs.insert(first_seq);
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
    /// rest of a range.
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
        if let Some(rest) = pending.rest.take().filter(|_| pending.error.is_none()) {
            self.rests.push_back((token, *rest));
            return None;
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

    #[test]
    fn the_rest_of_a_range_waits_for_the_window_and_comes_before_new_mutations() {
        let rest = ClearedRange { offset: 7, len: 9, no_hole: None };
        let (mut table, window) = (InFlight::default(), MUTATIONS_IN_FLIGHT_MAX as u64);
        let (range, write) = (table.insert(pending(0, None)), table.insert(pending(1, Some(2))));
        table.add_parts(range, (1, 1), Some(rest));
        assert!(table.finish_part(range, None).is_none());
        assert_eq!(table.take_rest(window, 4), None);
        assert!(!table.has_capacity(window, 1) && table.has_capacity(window, 0));
        table.finish_part(write, None).unwrap();
        assert_eq!(table.take_rest(window, 4), Some((range, rest)));
        table.add_parts(range, (window, 1), Some(rest));
        assert!(table.finish_part(range, Some(NbdError::NoSpc)).is_some() && table.is_empty());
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
