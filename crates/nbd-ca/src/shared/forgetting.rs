//! What leaves the record, so that its size follows the present holders and not the history.
//!
//! | entry | leaves |
//! | --- | --- |
//! | a revoked certificate | once the cluster has run after its end; with many, by the clock alone |
//! | a superseded certificate | a year after its end |
//! | a client | with its last revoked certificate, or once the cluster has run a year without it |
//! | a revoked machine or process | after a change of the CA, because it may have the old key |

use jiff::{SignedDuration, Timestamp};

use super::{AccessRecord, Shared};
use crate::limits::{
    DAY, DAYS_MAX, FEW_REVOKED_MAX, FORGETTING_INTERVAL, KEPT_FOR, REVOKED_KEPT_FOR,
};
use crate::record::{Holder, Issued, Record};
use crate::validity::now;

/// The times and CAs that decide what one record still needs.
pub(super) struct Horizon {
    now: Timestamp,
    /// A revocation before this time has spread, and a certificate that ended then is refused.
    settled: Timestamp,
    /// Revoked certificates that ended before this time leave. A clock that is wrong for less than
    /// a month cannot move it, unless the record needs the room.
    revoked_until: Option<Timestamp>,
    cas: Vec<String>,
    oldest_ca_created_at: Timestamp,
    /// The last time at which the cluster is known to have run, at least a year ago.
    ran_at: Option<Timestamp>,
}

impl Horizon {
    pub(super) fn of(record: &Record) -> Self {
        let now = now();
        let past_step = now.as_second().rem_euclid(FORGETTING_INTERVAL.as_secs());
        let processes = record.holders.iter().filter(|holder| holder.role.is_process());
        let renewals = processes.flat_map(|it| &it.certificates).map(|it| it.issued_at);
        let settled = now - SignedDuration::from_secs(past_step) - REVOKED_KEPT_FOR;
        let ran_lately = renewals.clone().filter(|time| *time < settled).max();
        Self {
            now,
            settled,
            revoked_until: if record.has_many_revoked() { Some(settled) } else { ran_lately },
            cas: record.cas.iter().map(|ca| ca.id.clone()).collect(),
            oldest_ca_created_at: record.cas[0].not_after - DAY * DAYS_MAX.into(),
            ran_at: renewals.filter(|time| *time < now - KEPT_FOR).max(),
        }
    }

    /// Whether the record may have dropped this certificate. An old copy must not bring it back,
    /// because that copy may lack its revocation.
    pub(super) fn is_past(&self, issued: &Issued) -> bool {
        issued.not_after < self.settled || !self.cas.contains(&issued.ca)
    }

    /// Like [`Self::is_past`], for a whole holder.
    pub(super) fn is_holder_past(&self, holder: &Holder) -> bool {
        if may_sign(holder) {
            return self.forgets_holder(holder);
        }
        holder.certificates.iter().all(|issued| self.is_past(issued))
    }

    fn forgets(&self, issued: &Issued) -> bool {
        match issued.revoked_at {
            Some(time) => {
                let has_ended = self.revoked_until.is_some_and(|until| issued.not_after < until);
                time < self.settled && (has_ended || !self.cas.contains(&issued.ca))
            }
            None => issued.not_after < self.now - KEPT_FOR,
        }
    }

    fn forgets_holder(&self, holder: &Holder) -> bool {
        let is_over = |issued: &Issued| match issued.revoked_at {
            Some(time) if may_sign(holder) => {
                // The clock tells whether it may also have got the key of the next CA.
                !self.cas.contains(&issued.ca) && time < self.oldest_ca_created_at
            }
            Some(_) => true,
            // A cluster that was off, or a clock that has jumped, must cost no client its place.
            None => !may_sign(holder) && self.ran_at.is_some_and(|time| issued.not_after < time),
        };
        holder.certificates.iter().all(|issued| self.forgets(issued) && is_over(issued))
    }
}

impl AccessRecord {
    /// Drops what nobody can use any more.
    pub fn prune(&mut self) {
        let (horizon, revoked) = (Horizon::of(&self.0), self.0.revoked_count());
        // Commands find a machine by the holder of its first disk, also after that disk has left.
        let machines = self.machines();
        self.0.holders.retain(|it| !horizon.forgets_holder(it) || machines.contains(&it.name));
        for holder in &mut self.0.holders {
            let newest = holder.certificates.pop();
            holder.certificates.retain(|issued| !horizon.forgets(issued));
            holder.certificates.extend(newest);
            for issued in holder.certificates.iter_mut().filter(|it| it.revoked_at.is_some()) {
                issued.key = None;
            }
        }
        // Only a new number gets shorter lists signed.
        self.0.crl_number += u64::from(self.0.revoked_count() < revoked);
        let (now, Shared { tokens, invitations, .. }) = (horizon.now, self.shared_mut());
        tokens.retain(|token| token.removed_at.is_none_or(|time| time > now - KEPT_FOR));
        // For a day, a late join learns that its invitation has expired.
        invitations.retain(|invited| invited.expires > now - DAY);
    }

    /// The record as its next change leaves it.
    pub(crate) fn pruned(&self) -> Self {
        let mut pruned = self.clone();
        pruned.prune();
        pruned
    }
}

impl Record {
    pub(super) fn has_many_revoked(&self) -> bool {
        self.revoked_count() > FEW_REVOKED_MAX
    }

    fn revoked_count(&self) -> usize {
        let all = self.holders.iter().flat_map(|holder| &holder.certificates);
        all.filter(|issued| issued.revoked_at.is_some()).count()
    }
}

/// Whether the holder may have the CA's key, or gets certificates from a bundle that has it.
pub(super) fn may_sign(holder: &Holder) -> bool {
    holder.role.is_process() || holder.machine().is_some()
}
