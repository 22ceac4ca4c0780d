//! Revokes the certificates that the record does not have.
//!
//! A machine that was off at its revocation can still sign for itself. And a recovery of shard 0
//! can lose the join of a client.

use jiff::Timestamp;
use nbd_tls::names::RevokedNames;

use super::machines::holder_name;
use super::{AccessRecord, MACHINE_ROLES};
use crate::limits::SHARED_BYTES_MAX;
use crate::record::{Holder, Issued};
use crate::validity::now;
use crate::{Error, Role, names, signer};

const SERIAL_DIGITS: usize = 32;

impl AccessRecord {
    /// What each process refuses, in addition to the revocation lists.
    #[must_use]
    pub fn revoked_names(&self) -> RevokedNames {
        // A bundle may come from a backup, and then signs with an earlier generation.
        let holders =
            self.0.holders.iter().filter(|it| it.is_revoked() || !self.is_from_bundle(it));
        let all = holders.map(|holder| (holder.name.clone(), holder.generation()));
        RevokedNames(all.filter(|(_, generation)| *generation > 0).collect())
    }

    /// Enters a name or a serial number as revoked, unless the record has it. Returns the argument
    /// for [`Self::revoke`].
    ///
    /// # Errors
    /// It is neither a name nor a serial number, or the record is full.
    pub fn revoke_unknown(&mut self, name_or_serial: &str) -> Result<String, Error> {
        if self.0.select(name_or_serial).is_ok() {
            self.revoke_again(name_or_serial, now());
            return Ok(name_or_serial.to_owned());
        }
        let digits = name_or_serial.replace(':', "").to_ascii_lowercase();
        if digits.len() == SERIAL_DIGITS && digits.bytes().all(|it| it.is_ascii_hexdigit()) {
            return self.add_revoked(&digits, &digits).map(|()| digits);
        }
        self.add_revoked(name_or_serial, &signer::new_serial(0))?;
        // The name may be that of a machine.
        for part in MACHINE_ROLES.map(|role| holder_name(role, name_or_serial)) {
            if self.0.find(&part).is_err() && names::check_holder(&part).is_ok() {
                self.add_revoked(&part, &signer::new_serial(0))?;
            }
        }
        Ok(name_or_serial.to_owned())
    }

    /// Raises the generation of a name that was revoked before `time`. It may have joined again
    /// since, and a recovery may have lost that.
    pub(super) fn revoke_again(&mut self, name: &str, time: Timestamp) {
        let is_meant = |it: &&mut Holder| it.name == name || it.machine() == Some(name);
        for holder in self.0.holders.iter_mut().filter(is_meant) {
            let newest = holder.certificates.last_mut().and_then(|it| it.revoked_at.as_mut());
            if let Some(revoked_at) = newest.filter(|revoked_at| **revoked_at < time) {
                *revoked_at = now();
                self.0.crl_number += 1;
            }
        }
    }

    fn add_revoked(&mut self, name: &str, serial: &str) -> Result<(), Error> {
        let index = self.0.admit(Role::Client, None, name)?;
        // The certificate may be from either CA, and last as long as that.
        let entries = self.0.cas.iter().map(|ca| Issued {
            serial: serial.to_owned(),
            ca: ca.id.clone(),
            issued_at: now(),
            not_after: ca.not_after,
            revoked_at: Some(now()),
            key: None,
        });
        self.0.holders[index].certificates = entries.collect();
        self.0.crl_number += 1;
        self.check_room(SHARED_BYTES_MAX)
    }
}

impl Holder {
    /// Whether a machine may take this name for one of its processes. A name that was revoked as
    /// unknown has the role of a client, whatever it was.
    pub(super) fn is_vacant(&self) -> bool {
        self.role == Role::Client && self.enrolment.is_none() && self.is_revoked()
    }
}
