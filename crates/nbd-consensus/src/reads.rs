//! Linearizable reads by ReadIndex (Raft thesis, 6.4). One heartbeat round confirms all reads that
//! were waiting when the round started. Regular heartbeats are rounds too, and renew the lease.

use std::collections::VecDeque;

use crate::input::{Ticket, Timestamp};

/// Identifies a round. Heartbeats carry the id as their context, and responses echo it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RoundId {
    /// Rises with each round.
    pub(crate) number: u64,
    /// When the round was sent, by the leader's clock.
    pub(crate) sent: Timestamp,
}

impl RoundId {
    fn to_context(self) -> Vec<u8> {
        [self.number, self.sent.0].map(u64::to_be_bytes).concat()
    }

    /// Parses the context of a heartbeat response. Plain heartbeats have no round.
    pub(crate) fn from_context(context: &[u8]) -> Option<Self> {
        let (number, sent) = context.split_first_chunk()?;
        let sent = Timestamp(u64::from_be_bytes(sent.try_into().ok()?));
        Some(Self { number: u64::from_be_bytes(*number), sent })
    }
}

/// A heartbeat round in flight.
#[derive(Debug)]
struct Round {
    id: RoundId,
    /// The reads that were waiting when the round was sent.
    tickets: Vec<Ticket>,
}

/// Reads that wait for their read index. All belong to the leader's current term.
#[derive(Debug, Default)]
pub(crate) struct PendingReads {
    /// Reads for the next round. They cannot join a round in flight, because followers may have
    /// responded before the reads arrived.
    waiting: Vec<Ticket>,
    /// Rounds in flight, in send order. The queue is bounded because a leader without responses
    /// steps down within three election timeouts.
    rounds: VecDeque<Round>,
    /// Number of the last round started; never used twice, so that a late answer is recognised.
    number: u64,
}

impl PendingReads {
    /// Number of reads without an answer.
    pub(crate) fn len(&self) -> usize {
        let in_flight = self.rounds.iter().map(|round| round.tickets.len());
        self.waiting.len() + in_flight.sum::<usize>()
    }

    /// Whether reads wait for a round to start.
    pub(crate) const fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether no round is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.rounds.is_empty()
    }

    /// Number of the last round.
    pub(crate) const fn last(&self) -> u64 {
        self.number
    }

    pub(crate) fn add(&mut self, ticket: Ticket) {
        self.waiting.push(ticket);
    }

    /// Starts a round for all waiting reads, and returns its context for raft-rs.
    pub(crate) fn start(&mut self, now: Timestamp) -> Vec<u8> {
        self.number += 1;
        let tickets = std::mem::take(&mut self.waiting);
        let id = RoundId { number: self.number, sent: now };
        self.rounds.push_back(Round { id, tickets });
        id.to_context()
    }

    /// Completes the round with this context and returns its reads, or `None` if it is not in
    /// flight. raft-rs reports rounds in send order, including those that a later round confirmed.
    pub(crate) fn finish(&mut self, context: &[u8]) -> Option<Vec<Ticket>> {
        let front = self.rounds.pop_front_if(|round| round.id.to_context() == context);
        front.map(|round| round.tickets)
    }

    /// Returns all reads after a loss of leadership, when raft-rs has dropped their rounds.
    pub(crate) fn abandon(&mut self) -> impl Iterator<Item = Ticket> {
        let in_flight = std::mem::take(&mut self.rounds).into_iter();
        in_flight.flat_map(|round| round.tickets).chain(std::mem::take(&mut self.waiting))
    }
}
