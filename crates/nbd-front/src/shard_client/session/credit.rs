//! A session's credit under the limits of its volume.
//!
//! The leader keeps the token buckets, and answers each question for credit at once. The wait
//! happens here, before the request starts. So no timeout or latency of the leader includes it.

use nbd_relay::{Credit, Grant};
use tokio::time::Instant;

use super::{SessionClient, State};

#[derive(Debug)]
pub(super) struct Account {
    balance: Credit,
    refill: Refill,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Refill {
    None,
    Asked,
    Granted { credit: Credit, due: Instant },
}

impl Account {
    /// The leader revokes this credit if the volume has limits.
    pub(super) const fn new() -> Self {
        Self { balance: Credit::UNLIMITED, refill: Refill::None }
    }

    pub(super) fn has_asked(&self) -> bool {
        self.refill == Refill::Asked
    }

    pub(super) fn granted(&mut self, Grant { credit, wait }: Grant) {
        self.refill = Refill::Granted { credit, due: Instant::now() + wait };
    }

    pub(super) fn revoked(&mut self) {
        self.balance = Credit::NONE;
        // An open question still gets its answer, under the new limits.
        if !self.has_asked() {
            self.refill = Refill::None;
        }
    }

    pub(super) const fn detached(&mut self) {
        self.refill = Refill::None;
    }

    /// Deducts `cost`, or returns what is missing.
    fn pay(&mut self, cost: Credit) -> Result<(), Credit> {
        if let Refill::Granted { credit, due } = self.refill
            && due <= Instant::now()
        {
            self.balance = combine(self.balance, credit, u64::saturating_add);
            self.refill = Refill::None;
        }
        let missing = combine(cost, self.balance, u64::saturating_sub);
        if missing != Credit::NONE {
            return Err(missing);
        }
        self.balance = combine(self.balance, cost, u64::saturating_sub);
        Ok(())
    }
}

impl SessionClient {
    /// Pays for a request, or asks the leader for credit. After `false`, retry after each signal
    /// and at [`Self::credit_due`].
    pub(crate) fn try_pay(&mut self, cost: Credit) -> bool {
        let Err(missing) = self.account.pay(cost) else { return true };
        if self.account.refill == Refill::None {
            self.note_request();
            match &mut self.state {
                State::Local { local, .. } => local.ask_credit(missing),
                State::Remote(remote) => remote.ask_credit(missing),
                State::Waiting { .. } | State::Attaching { .. } => return false,
            }
            self.account.refill = Refill::Asked;
        }
        false
    }

    /// When the last grant becomes valid.
    pub(crate) const fn credit_due(&self) -> Option<Instant> {
        match self.account.refill {
            Refill::Granted { due, .. } => Some(due),
            Refill::None | Refill::Asked => None,
        }
    }
}

fn combine(a: Credit, b: Credit, with: impl Fn(u64, u64) -> u64) -> Credit {
    Credit { requests: with(a.requests, b.requests), bytes: with(a.bytes, b.bytes) }
}
