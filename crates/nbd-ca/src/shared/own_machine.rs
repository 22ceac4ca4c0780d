//! What a machine does for its own certificates. It has the CA's key, so it needs no leader.
//!
//! Its control API later merges the result into the cluster's record. A machine that has missed its
//! revocation gains nothing, because processes refuse its names.

use std::path::Path;
use std::time::SystemTime;

use nbd_api::enrolment::NewMachine;
use nbd_tls::files::POLICY;

use super::{AccessRecord, ROOT, check_machine};
use crate::authority::new_pair;
use crate::files::{self, Content};
use crate::limits::{DAY, OWN_RENEWALS_PER_DAY_MAX};
use crate::record::{Holder, Record};
use crate::validity::now;
use crate::{Authority, Certificate, Error, Policy, Validity};

impl Authority {
    /// Renews the certificates of this machine that have expired or have not begun, by its clock.
    /// Returns the new ones.
    ///
    /// # Errors
    /// The CA's files fail, or new certificates were needed too often within a day.
    pub fn renew_invalid(&self) -> Result<Vec<Certificate>, Error> {
        let (_lock, record) = self.lock()?;
        let is_invalid = |holder: &Holder| {
            self.stored_certificate(holder)
                .is_some_and(|it| !(it.not_before..it.not_after).contains(&SystemTime::now()))
        };
        let mut invalid = self.own_holders(&record);
        invalid.retain(|index| is_invalid(&record.holders[*index]));
        for holder in invalid.iter().map(|index| &record.holders[*index]) {
            // Each attempt costs an entry of the record, also one that a full disk ends.
            files::check_writable(&self.directory_of(holder))?;
            let times = holder.certificates.iter().map(|issued| issued.issued_at);
            let recent = times.filter(|time| (now() - DAY..=now()).contains(time));
            if recent.count() >= OWN_RENEWALS_PER_DAY_MAX {
                return Err(Error::NotRenewable {
                    name: holder.name.clone(),
                    reason: "it was invalid too often within a day; check the clock and the disk, \
                             and run `nbdctl ca renew`",
                });
            }
        }
        if invalid.is_empty() { Ok(Vec::new()) } else { self.renew_holders(record, &invalid) }
    }

    /// Gives this machine certificates for the hosts of `new`, in place of those of `former`. Hosts
    /// from `ca renew --host` stay. Safe to repeat.
    ///
    /// # Errors
    /// A host is invalid, or the CA's files fail.
    pub fn move_machine(&self, former: &NewMachine, new: &NewMachine) -> Result<(), Error> {
        check_machine(new)?;
        let (_lock, mut record) = self.lock()?;
        let own = self.own_holders(&record);
        for &index in &own {
            let holder = &mut record.holders[index];
            holder.hosts.retain(|host| !former.hosts.contains(host));
            holder.add_hosts(&new.hosts)?;
            holder.add_hosts(&record.hosts)?;
            holder.enrol(Some(new));
            if holder.role.is_process() {
                set_renewal_address(&self.directory_of(holder), &new.api)?;
            }
        }
        let addresses = AccessRecord(record.clone()).addresses();
        self.renew_holders(record, &own)?;
        addresses.save(&self.directory(ROOT))
    }

    /// The positions of this machine's holders that are not revoked.
    pub(super) fn own_holders(&self, record: &Record) -> Vec<usize> {
        let is_own = |holder: &Holder| {
            holder.machine().is_some() && !holder.is_revoked() && self.is_here(record, holder)
        };
        (0..record.holders.len()).filter(|index| is_own(&record.holders[*index])).collect()
    }

    fn renew_holders(
        &self,
        mut record: Record,
        holders: &[usize],
    ) -> Result<Vec<Certificate>, Error> {
        let mut pairs = Vec::new();
        for &index in holders {
            let holder = &record.holders[index];
            let signer = self.signer_for(&record, holder.role)?;
            let validity = Validity::starting(now(), holder.lifetime());
            pairs.push(new_pair(&signer, &mut record, index, validity)?);
        }
        self.deliver(&record, &pairs)
    }
}

/// Keeps the modes, which the operator may have changed.
fn set_renewal_address(dir: &Path, api: &str) -> Result<(), Error> {
    let damaged = |it: nbd_tls::LoadError| Error::Damaged { path: it.path, reason: it.reason };
    let present = nbd_tls::Tls::open(dir).map_err(damaged)?.policy();
    let nbd_tls::Policy { clients, nodes, http, .. } = present;
    let policy = Policy { clients, nodes, http, renew: Some(format!("https://{api}")) };
    files::replace(dir, &[Content::public(POLICY, &policy.to_string())])
}
