//! Lists, renews and revokes the certificates of a shared record.

use nbd_access::Project;
use nbd_api::access::{Certificates, IssuedCertificate, TrustedCa};

use super::{AccessRecord, bundle};
use crate::limits::{REPEAT_WITHIN, SHARED_BYTES_MAX, SHARED_CLIENT_BYTES_MAX};
use crate::record::{Holder, Issued};
use crate::renewal::{find_renewable, parse_request};
use crate::validity::now;
use crate::{Authority, Error, Role, signer};

impl AccessRecord {
    #[must_use]
    pub fn certificates(&self) -> Certificates {
        let cas = self.0.cas.iter().map(|ca| TrustedCa {
            id: ca.id.clone(),
            expires_at: ca.not_after,
            signs: ca.id == self.0.signer,
        });
        Certificates {
            cas: cas.collect(),
            certificates: self.0.holders.iter().flat_map(describe).collect(),
        }
    }

    /// The clients and admins whose newest certificate expires soon, or has expired. Each name
    /// comes with whether it has joined, and can therefore renew the certificate itself.
    #[must_use]
    pub fn expiring_clients(&self) -> Vec<(String, bool)> {
        let is_expiring = |holder: &&Holder| {
            let early = nbd_tls::warning_time(holder.lifetime().unsigned_abs());
            holder.certificates.last().is_some_and(|newest| newest.not_after < now() + early)
        };
        let clients = self.valid(Role::Client).chain(self.valid(Role::Admin));
        // The control API renews root's certificate, and `nbd-kube` that of the driver.
        let clients = clients.filter(|it| it.machine().is_none() && !self.is_from_bundle(it));
        clients.filter(is_expiring).map(|it| (it.name.clone(), it.enrolment.is_some())).collect()
    }

    /// Each trusted CA, in PEM format.
    #[must_use]
    pub fn ca_certificates(&self) -> Vec<String> {
        self.0.cas.iter().map(|ca| ca.certificate.clone()).collect()
    }

    /// Whether this name, or the certificate with this serial number, is revoked.
    #[must_use]
    pub fn is_revoked(&self, name_or_serial: &str) -> bool {
        self.0.select(name_or_serial).is_ok_and(|(index, positions)| {
            self.0.holders[index].certificates[positions.end - 1].revoked_at.is_some()
        })
    }

    /// Revokes a name, a whole machine, or one serial number. Returns these certificates.
    ///
    /// # Errors
    /// It is unknown, or nobody could manage or use the cluster afterwards.
    pub fn revoke(&mut self, name_or_serial: &str) -> Result<Vec<IssuedCertificate>, Error> {
        let needed = [Role::Control, Role::Admin].map(|role| (role, self.valid(role).count()));
        let (index, positions) = self.0.select(name_or_serial)?;
        let holder = &self.0.holders[index];
        if self.is_from_bundle(holder)
            && !holder.is_revoked()
            && positions.end == holder.certificates.len()
        {
            return Err(Error::Refused(format!(
                "pods need the newest certificate of {:?}: remove `{}` from the Secret \
                 cinderblock-ca, wait 3 minutes, and revoke the old serial number",
                holder.name,
                bundle::key_file(&holder.name)
            )));
        }
        let had_balancer = !self.addresses().nbd.is_empty();
        let mut serial = None;
        if holder.name == name_or_serial {
            self.revoke_again(name_or_serial, now() - REPEAT_WITHIN);
            self.revoke_name(name_or_serial);
            // Whoever has the name's key may also have its last or its next invitation.
            self.withdraw(|invited| {
                invited.name.iter().chain(&invited.used_by).any(|it| it == name_or_serial)
            });
        } else {
            serial = Some(holder.certificates[positions.start].serial.clone());
            self.revoke_certificates(index, |it| Some(&it.serial) == serial.as_ref());
        }
        for (role, before) in needed {
            // In Kubernetes, the token's Secret always manages the cluster.
            if before > 0 && self.valid(role).count() == 0 && !self.has_bundle() {
                return Err(Error::Refused(format!(
                    "no other certificate with the role {role} would remain, and nobody could \
                     manage the cluster: first add one with `nbdctl invite`"
                )));
            }
        }
        if had_balancer && self.valid(Role::Balancer).next().is_none() {
            return Err(Error::Refused(
                "no load balancer would remain, and no client could attach: run `nbdctl ca renew` \
                 on its machine, and revoke the old serial number"
                    .to_owned(),
            ));
        }
        let is_meant = |it: &IssuedCertificate| match &serial {
            Some(serial) => it.serial == *serial,
            None => it.name == name_or_serial || it.machine.as_deref() == Some(name_or_serial),
        };
        Ok(self.certificates().certificates.into_iter().filter(is_meant).collect())
    }

    /// Fails unless the verified `peer` may renew. Returns whether it should do so at once. A
    /// process watches its own lifetime, and only needs to hear of a rotation.
    pub fn check_renewal(&self, peer: &nbd_tls::Certificate) -> Result<bool, Error> {
        let (holder, issued) = self.recognize(peer)?;
        self.check_renews_itself(holder)?;
        find_renewable(&self.0, &issued.serial)?;
        Ok(!holder.role.is_process() || issued.ca != self.0.signer)
    }

    /// Like [`Authority::sign_renewal`].
    pub fn sign_renewal(
        &mut self,
        ca: &Authority,
        peer: &nbd_tls::Certificate,
        request: &str,
    ) -> Result<String, Error> {
        let request = parse_request(request)?;
        let (holder, issued) = self.recognize(peer)?;
        self.check_renews_itself(holder)?;
        let is_client = !holder.role.is_process() && holder.machine().is_none();
        if is_client && issued.ca != self.0.signer_of(holder.role) {
            self.set_unconfirmed(peer, true);
        }
        let certificate = ca.renew_in(&mut self.0, &peer.identity.serial, &request)?;
        self.check_room(if is_client { SHARED_CLIENT_BYTES_MAX } else { SHARED_BYTES_MAX })?;
        Ok(certificate)
    }

    /// Finds a certificate by its serial number, and by its key if the record has one.
    pub(super) fn recognize(
        &self,
        peer: &nbd_tls::Certificate,
    ) -> Result<(&Holder, &Issued), Error> {
        let (index, position) = self.0.find_serial(&peer.identity.serial)?;
        let holder = &self.0.holders[index];
        let issued = &holder.certificates[position];
        if issued.key.is_some() && issued.key != signer::certified_key(peer) {
            return Err(Error::Unknown(issued.serial.clone()));
        }
        Ok((holder, issued))
    }

    /// Also revokes the other holders of a machine, and the token of a project's admin.
    pub(super) fn revoke_name(&mut self, name: &str) {
        for index in 0..self.0.holders.len() {
            let holder = &self.0.holders[index];
            if holder.name == name || holder.machine() == Some(name) {
                self.revoke_certificates(index, |_| true);
            }
        }
    }

    /// Returns whether one of them was valid.
    pub(super) fn revoke_certificates(
        &mut self,
        holder: usize,
        is_meant: impl Fn(&Issued) -> bool,
    ) -> bool {
        let (holder, mut has_changed) = (&mut self.0.holders[holder], false);
        for issued in &mut holder.certificates {
            if issued.revoked_at.is_none() && is_meant(issued) {
                (issued.revoked_at, has_changed) = (Some(now()), true);
            }
        }
        if has_changed && holder.is_revoked() {
            let name = holder.name.clone();
            self.remove_tokens(|token| token.is_enrolled && token.name == name);
        }
        self.0.crl_number += u64::from(has_changed);
        has_changed
    }
}

fn describe(holder: &Holder) -> impl Iterator<Item = IssuedCertificate> {
    (1..).zip(&holder.certificates).map(|(count, issued)| IssuedCertificate {
        name: holder.name.clone(),
        role: holder.role.to_string(),
        project: holder.project.as_ref().map(Project::to_string),
        machine: holder.machine().map(str::to_owned),
        serial: issued.serial.clone(),
        hosts: holder.hosts.clone(),
        ca: issued.ca.clone(),
        issued_at: issued.issued_at,
        expires_at: issued.not_after,
        revoked_at: issued.revoked_at,
        superseded: count < holder.certificates.len(),
    })
}
