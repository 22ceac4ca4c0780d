//! Changes the CA of a shared record.
//!
//! Processes report what they trust, but clients do not. So clients get their new certificates
//! first: a client that presents one has stored the next CA. Only then may servers present it.

use nbd_api::access::RotationStep;
use nbd_api::enrolment::CaKeys;

use super::{AccessRecord, Shared};
use crate::record::Holder;
use crate::signer::Signer;
use crate::validity::now;
use crate::{Authority, Error, Role};

pub(super) const STEPS: u64 = 4;

impl Shared {
    const fn step(&self) -> RotationStep {
        match self.rotation_steps % STEPS {
            0 => RotationStep::None,
            1 => RotationStep::Trust,
            2 => RotationStep::Clients,
            _ => RotationStep::Processes,
        }
    }

    pub(crate) fn moves_clients(&self) -> bool {
        self.step() == RotationStep::Clients
    }
}

impl AccessRecord {
    #[must_use]
    pub fn rotation_step(&self) -> RotationStep {
        self.shared().step()
    }

    /// The CA that a rotation replaces.
    #[must_use]
    pub fn oldest_ca(&self) -> &str {
        &self.0.cas[0].id
    }

    /// Whether a process with this certificate still depends on the oldest CA.
    #[must_use]
    pub fn is_of_oldest_ca(&self, serial: &str) -> bool {
        let found = self.0.find_serial(serial).ok();
        found
            .is_none_or(|(index, at)| self.0.holders[index].certificates[at].ca == self.oldest_ca())
    }

    /// The roles and names of those that have not yet got the certificate that this step demands.
    #[must_use]
    pub fn unrotated(&self) -> Vec<(Role, String)> {
        let old = self.oldest_ca();
        let due = self.0.holders.iter().filter(|holder| match self.rotation_step() {
            RotationStep::Clients => !holder.role.is_process(),
            RotationStep::Processes => holder.role.is_process(),
            RotationStep::None | RotationStep::Trust => false,
        });
        let in_use = due.filter(|it| it.certificates.iter().any(|issued| issued.not_after > now()));
        in_use
            .filter(|it| it.depends_on(old) || is_unconfirmed(it))
            .map(|it| (it.role, it.name.clone()))
            .collect()
    }

    /// Whether the rotation waits to see the verified certificate `peer`.
    #[must_use]
    pub fn awaits(&self, peer: &nbd_tls::Certificate) -> bool {
        self.recognize(peer)
            .is_ok_and(|(holder, it)| is_unconfirmed(holder) && it.ca != self.oldest_ca())
    }

    /// Notes that a client has presented `peer`.
    pub fn confirm(&mut self, peer: &nbd_tls::Certificate) {
        if self.awaits(peer) {
            self.set_unconfirmed(peer, false);
        }
    }

    pub(super) fn set_unconfirmed(&mut self, peer: &nbd_tls::Certificate, is_unconfirmed: bool) {
        if let Ok((index, _)) = self.0.find_serial(&peer.identity.serial)
            && let Some(enrolment) = &mut self.0.holders[index].enrolment
        {
            enrolment.is_unconfirmed = is_unconfirmed;
        }
    }

    /// Takes the next step. The last one revokes those that have not followed.
    pub fn rotate(&mut self, ca: &Authority) -> Result<(), Error> {
        if self.has_bundle() {
            return Err(Error::Refused(
                "the CA of a chart with `tls: auto` changes only with a new installation: see \
                 \"A lost or stolen CA\" in TLS.md"
                    .to_owned(),
            ));
        }
        match self.rotation_step() {
            RotationStep::None => self.add_next(ca)?,
            // The machine that made the next CA has died with the only key, so start again.
            RotationStep::Trust if !ca.has_keys(self) => {
                self.add_next(ca)?;
                self.shared_mut().rotation_steps += STEPS - 1;
            }
            RotationStep::Trust => {}
            RotationStep::Clients => {
                self.0.signer = self.0.signer_of(Role::Client).to_owned();
                // Their tokens pin the old CA.
                self.withdraw(|_| true);
            }
            RotationStep::Processes => {
                // Until now, a forged certificate could make one.
                self.withdraw(|_| true);
                let old = self.0.cas.remove(0);
                for index in 0..self.0.holders.len() {
                    let holder = &self.0.holders[index];
                    if holder.depends_on(&old.id) || is_unconfirmed(holder) {
                        self.revoke_certificates(index, |_| true);
                    }
                }
            }
        }
        self.shared_mut().rotation_steps += 1;
        self.0.crl_number += 1;
        Ok(())
    }

    /// The CA's keys, if the record has the key of `peer` as that of a control API.
    #[must_use]
    pub fn keys_for(&self, ca: &Authority, peer: &nbd_tls::Certificate) -> Option<CaKeys> {
        let (holder, issued) = self.recognize(peer).ok()?;
        let is_valid = issued.key.is_some() && issued.revoked_at.is_none() && !holder.is_revoked();
        let is_current = issued.not_after > now() && self.0.has_ca(&issued.ca);
        (is_valid && is_current && holder.role == Role::Control).then(|| ca.keys(self))
    }

    fn add_next(&mut self, ca: &Authority) -> Result<(), Error> {
        let next = Signer::generate()?;
        next.save_key(&ca.ca_dir())?;
        self.0.cas.truncate(1);
        self.0.cas.push(next.ca);
        // A thief may have one, and a machine's join would give it the next key.
        self.withdraw(|_| true);
        Ok(())
    }
}

fn is_unconfirmed(holder: &Holder) -> bool {
    !holder.is_revoked() && holder.enrolment.as_ref().is_some_and(|it| it.is_unconfirmed)
}
