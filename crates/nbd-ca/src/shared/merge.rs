//! Adds to the cluster's record what only the copy of one machine knows.
//!
//! That happens in two ways. `nbdctl ca renew` and `ca issue` sign without the cluster. And a
//! recovery of shard 0 can lose the newest maps. A copy can also be years old, so a merge adds
//! certificates and revocations, and never a token or an invitation.

use super::forgetting::Horizon;
use super::{AccessRecord, Shared};
use crate::Error;
use crate::limits::SHARED_BYTES_MAX;
use crate::record::{Holder, Issued, Record};

impl AccessRecord {
    pub(super) fn merge(&mut self, copy: &Record) -> Result<(), Error> {
        if !copy.cas.iter().any(|ca| self.0.has_ca(&ca.id)) {
            return Err(Error::Refused(
                "this directory has another CA than the cluster: join again, or correct --ca"
                    .to_owned(),
            ));
        }
        let before = self.certificate_count();
        if copy.crl_number > self.0.crl_number {
            self.0.crl_number = copy.crl_number + 1;
        }
        if let Some(shared) = &copy.shared {
            self.merge_shared(copy, shared);
        }
        let horizon = Horizon::of(&self.0);
        for holder in &copy.holders {
            self.merge_holder(holder, &horizon);
        }
        if self.certificate_count() > before {
            self.pruned().check_room(SHARED_BYTES_MAX)?;
        }
        Ok(())
    }

    fn certificate_count(&self) -> usize {
        self.0.holders.iter().map(|holder| holder.certificates.len()).sum()
    }

    fn merge_shared(&mut self, copy: &Record, shared: &Shared) {
        if shared.rotation_steps > self.shared().rotation_steps {
            self.shared_mut().rotation_steps = shared.rotation_steps;
            (self.0.cas, self.0.signer) = (copy.cas.clone(), copy.signer.clone());
            self.0.crl_number += 1;
        }
        // A recovery may have lost the change of the form, without which the copy does not fit.
        if shared.revoked.is_some() {
            self.pack();
        }
        for removed in shared.tokens.iter().filter(|token| token.removed_at.is_some()) {
            self.remove_tokens(|token| token.digest == removed.digest);
        }
        for own in &mut self.shared_mut().invitations {
            if let Some(other) = shared.invitations.iter().find(|it| it.digest == own.digest) {
                own.uses_left = own.uses_left.min(other.uses_left);
                own.is_removed |= other.is_removed;
            }
        }
    }

    fn merge_holder(&mut self, copy: &Holder, horizon: &Horizon) {
        let Ok(index) = self.0.find(&copy.name) else {
            if !horizon.is_holder_past(copy) {
                self.0.crl_number += u64::from(copy.certificates.iter().any(is_revoked));
                self.0.holders.push(copy.clone());
            }
            return;
        };
        let own = &self.0.holders[index];
        let is_namesake = own.role != copy.role || own.project != copy.project;
        let is_unrelated = !own.certificates.iter().any(|it| find(copy, it).is_some());
        // What a machine has signed without knowing of a revocation must not revive the name.
        let has_missed = |it: &Issued| is_revoked(it) && !find(copy, it).is_some_and(is_revoked);
        // The record of a bundle learns of no revocation, so only that of the whole name counts.
        // A bundle from a backup may also share no certificate with the cluster.
        let may_renew = self.is_from_bundle(own) && !own.is_revoked();
        let is_void = is_namesake
            || (!may_renew && (is_unrelated || own.certificates.iter().any(has_missed)));
        let is_new = |it: &&Issued| find(own, it).is_none() && !horizon.is_past(it);
        let new = Vec::from_iter(copy.certificates.iter().filter(is_new).cloned());

        // A holder whose revocation was lost may have renewed since.
        if self.revoke_certificates(index, |it| find(copy, it).is_some_and(is_revoked)) {
            self.revoke_certificates(index, |it| find(copy, it).is_none());
        }
        for issued in new {
            let own = &mut self.0.holders[index];
            if is_void || is_revoked(&issued) {
                // The last certificate says whether the name is revoked.
                own.certificates.insert(0, Issued { revoked_at: None, ..issued.clone() });
                self.revoke_certificates(index, |it| it.serial == issued.serial);
            } else {
                (own.hosts, own.enrolment) = (copy.hosts.clone(), copy.enrolment.clone());
                own.certificates.push(issued);
            }
        }
    }
}

fn find<'a>(holder: &'a Holder, issued: &Issued) -> Option<&'a Issued> {
    holder.certificates.iter().find(|other| other.serial == issued.serial)
}

const fn is_revoked(issued: &Issued) -> bool {
    issued.revoked_at.is_some()
}
