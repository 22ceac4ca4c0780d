//! Tracks proposals until their outcome is known.

use std::collections::VecDeque;

use crate::effect::RejectReason;
use crate::input::Ticket;

#[derive(Debug, Clone, Copy)]
struct PendingProposal {
    index: u64,
    term: u64,
    ticket: Ticket,
}

/// Pending tickets, ordered by the (index, term) of their entries.
///
/// Only a *committed* entry decides a ticket: the ticket's own entry, another entry at its index,
/// or any entry of a later term. In the last case, every future leader has the committed entry.
/// Terms never decrease along a log, so the older proposal cannot follow that entry.
///
/// Losing leadership or truncating the local log decides nothing. Another replica may still have
/// the entry, win an election and commit it. One index can therefore have tickets of several terms.
#[derive(Debug, Default)]
pub(crate) struct PendingProposals {
    pending: VecDeque<PendingProposal>,
    /// The term of the last committed entry. No pending ticket has an earlier term.
    term: u64,
}

impl PendingProposals {
    /// Notes that `ticket` was logged at `index` in `term`.
    pub(crate) fn logged(&mut self, index: u64, term: u64, ticket: Ticket) {
        let position =
            self.pending.partition_point(|pending| (pending.index, pending.term) < (index, term));
        self.pending.insert(position, PendingProposal { index, term, ticket });
    }

    /// Returns the ticket of the committed entry (`index`, `term`). Calls `superseded` for each
    /// ticket that can no longer commit.
    pub(crate) fn committed(
        &mut self,
        index: u64,
        term: u64,
        mut superseded: impl FnMut(Ticket),
    ) -> Option<Ticket> {
        assert!(self.term <= term, "committed terms decreased");
        if self.term < term {
            self.term = term;
            self.pending.retain(|pending| {
                if pending.term < term {
                    superseded(pending.ticket);
                }
                pending.term >= term
            });
        }
        let mut own = None;
        while let Some(pending) = self.pending.pop_front_if(|pending| pending.index <= index) {
            assert_eq!(pending.index, index, "an index was skipped");
            if pending.term == term {
                assert!(own.is_none(), "one entry has two tickets");
                own = Some(pending.ticket);
            } else {
                superseded(pending.ticket);
            }
        }
        own
    }

    /// Resolves tickets after a snapshot up to (`index`, `term`) replaced the log. Calls `reject`
    /// with `Unknown` for covered tickets, and with `Superseded` for those that can no longer
    /// commit.
    pub(crate) fn covered(
        &mut self,
        index: u64,
        term: u64,
        mut reject: impl FnMut(Ticket, RejectReason),
    ) {
        assert!(self.term <= term, "committed terms decreased");
        self.term = term;
        self.pending.retain(|pending| {
            if pending.index <= index {
                reject(pending.ticket, RejectReason::Unknown);
            } else if pending.term < term {
                reject(pending.ticket, RejectReason::Superseded);
            }
            pending.index > index && pending.term >= term
        });
    }

    /// Lowest index with a pending ticket.
    pub(crate) fn lowest(&self) -> Option<u64> {
        self.pending.front().map(|pending| pending.index)
    }

    /// Index and term of the highest pending ticket.
    pub(crate) fn highest(&self) -> Option<(u64, u64)> {
        self.pending.back().map(|pending| (pending.index, pending.term))
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn into_tickets(self) -> impl Iterator<Item = Ticket> {
        self.pending.into_iter().map(|pending| pending.ticket)
    }
}
