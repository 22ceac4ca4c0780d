//! Brings a cluster back whose machines have lost their system disks, and kept their data disks.
//!
//! Shard 0 has no leader until most of them have returned. So one machine admits the others alone,
//! in its copy of the record. If none has the CA's key any more, the first one makes a new CA.
//!
//! A data disk alone gives no access. It takes root on a machine with the key, or a new CA that
//! only the machines invited from there trust.

use std::collections::BTreeMap;
use std::path::Path;

use jiff::Timestamp;
use nbd_api::enrolment::{CreateInvitation, Enrol, Enrolled, NewInvitation, NewMachine, Secret};
use serde::{Deserialize, Serialize};

use super::AccessRecord;
use super::invitations::Invited;
use super::rotation::STEPS;
use crate::files::{self, Content};
use crate::record::{Ca, Holder, Record};
use crate::signer::Signer;
use crate::validity::now;
use crate::{Authority, Digest, Error, JoinToken, Role, check_machine};

/// Beside the copy of the record. A merge takes no invitation, so they cannot be in that copy.
const FILE: &str = "invitations.toml";

/// No other machine can list or remove such an invitation.
const SECONDS_MAX: u32 = 3600;

/// A new CA skips this many rotations, so that it is newer than that of any other data disk.
const SKIPPED_ROTATIONS: u64 = 1000;

#[derive(Debug, Default, Serialize, Deserialize)]
struct LocalInvitations {
    invitations: Vec<Invited>,
    /// When each name was last invited. A later revocation ends its invitation.
    invited_at: BTreeMap<String, Timestamp>,
}

impl Authority {
    /// Invites a known machine to return with its data. Only this machine knows the invitation.
    ///
    /// # Errors
    /// The cluster has no such machine, or the CA's files fail.
    pub fn invite_alone(
        &self,
        wish: &CreateInvitation,
        cluster_id: [u8; 16],
    ) -> Result<NewInvitation, Error> {
        let (_lock, copy) = self.lock()?;
        let own = self.own_holders(&copy).into_iter().map(|index| &copy.holders[index]);
        let controls = own.filter(|holder| holder.role == Role::Control);
        let addresses = controls.filter_map(|it| it.enrolment.as_ref()?.address.clone()).collect();
        let (mut record, secret) = (AccessRecord(copy), rand::random());
        let name = wish.name.clone().unwrap_or_default();
        record.returning(&name)?;
        let token = JoinToken { kind: wish.kind, cluster_id, addresses, pin: [0; 32], secret };
        let seconds = Some(wish.seconds.unwrap_or(SECONDS_MAX).min(SECONDS_MAX));
        let LocalInvitations { invitations, mut invited_at } = self.local_invitations()?;
        invited_at.insert(name, now());
        record.shared_mut().invitations = invitations;
        // A second invitation for a name ends the first one.
        record.shared_mut().invitations.retain(|it| it.name != wish.name);
        let new = record.invite(&CreateInvitation { seconds, ..wish.clone() }, token)?;
        let invitations = record.shared().invitations.clone();
        self.save_local_invitations(&LocalInvitations { invitations, invited_at }).map(|()| new)
    }

    /// Whether [`Self::invite_alone`] has made this secret.
    #[must_use]
    pub fn has_invited_alone(&self, secret: &Secret) -> bool {
        let digest = Digest::of(secret.0.as_bytes());
        self.local_invitations()
            .is_ok_and(|all| all.invitations.iter().any(|it| it.digest == digest))
    }

    /// Like [`AccessRecord::enrol`], for a known machine, and without a leader. `stored` is the
    /// record of the newest map. The caller has checked that the machine brings its data.
    ///
    /// # Errors
    /// As for [`AccessRecord::enrol`].
    pub fn enrol_alone(&self, stored: &AccessRecord, request: &Enrol) -> Result<Enrolled, Error> {
        let (_lock, copy) = self.lock()?;
        let mut record = stored.clone();
        if record.is_replaced_by(&copy) {
            record = AccessRecord(copy);
        } else {
            record.merge(&copy)?;
        }
        let known = record.shared().invitations.len();
        let LocalInvitations { invitations, invited_at } = self.local_invitations()?;
        record.shared_mut().invitations.extend(invitations);
        let before = record.clone();
        let enrolled = record.enrol(self, request)?;
        let newest = before.returning(&enrolled.name)?.certificates.last();
        let is_local = before.find_invitation(&request.secret) >= Some(known);
        if is_local && newest.and_then(|it| it.revoked_at.as_ref()) > invited_at.get(&enrolled.name)
        {
            return Err(Error::Uninvited("is older than the revocation of this machine"));
        }
        let invitations = record.shared_mut().invitations.split_off(known);
        self.save_local_invitations(&LocalInvitations { invitations, invited_at })?;
        record.0.save(&self.ca_dir()).map(|()| enrolled)
    }

    /// Like [`Self::found`], for the cluster whose data disk has the record `stored`. Tokens and
    /// revocations stay. The clients are revoked, because they trust only the lost CA.
    ///
    /// # Errors
    /// A name is invalid, `dir` has another CA, or a write fails.
    pub fn found_again(
        dir: &Path,
        stored: &AccessRecord,
        machine: &NewMachine,
    ) -> Result<Self, Error> {
        check_machine(machine)?;
        let ca = Self { dir: dir.to_owned() };
        files::create_directory(dir, 0o755)?;
        let lock = files::lock(dir)?;
        if !ca.ca_dir().exists() {
            let (signer, mut record) = (Signer::generate()?, stored.clone());
            (record.0.signer, record.0.cas) = (signer.ca.id.clone(), vec![signer.ca.clone()]);
            let steps = &mut record.shared_mut().rotation_steps;
            *steps = (*steps / STEPS + SKIPPED_ROTATIONS) * STEPS;
            record.end_lost_ca();
            ca.create(&signer, &record.0)?;
        }
        drop(lock);
        let is_new = |copy: &AccessRecord| stored.is_replaced_by(&copy.0);
        let mut record =
            ca.shared_copy()?.filter(is_new).ok_or_else(|| Error::Exists(dir.to_owned()))?;
        record.revoke_name(&machine.name);
        let holders = record.admit_machine(&machine.name)?;
        ca.install_founder(&mut record, &holders, machine).map(|()| ca)
    }

    fn local_invitations(&self) -> Result<LocalInvitations, Error> {
        let path = self.ca_dir().join(FILE);
        let text = if path.exists() { files::read(&path)? } else { return Ok(<_>::default()) };
        let damaged = |it: toml::de::Error| Error::Damaged { path, reason: it.message().into() };
        let mut all: LocalInvitations = toml::from_str(&text).map_err(damaged)?;
        all.invitations.retain(|invited| invited.expires > now());
        Ok(all)
    }

    fn save_local_invitations(&self, all: &LocalInvitations) -> Result<(), Error> {
        let text = toml::to_string(all).map_err(Error::signing)?;
        files::replace(&self.ca_dir(), &[Content::secret(FILE, &text)])
    }
}

impl AccessRecord {
    /// Changes to the CA of [`Authority::found_again`], and takes the machines that have returned.
    ///
    /// # Errors
    /// The copy in `ca` has no such CA, or `tls` does not use it.
    pub fn follow_new_ca(&mut self, ca: &Authority, tls: &nbd_tls::Tls) -> Result<(), Error> {
        let trusted = tls.ca_certificates();
        let is_in_use = |it: &Ca| {
            nbd_tls::Certificate::from_pem(&it.certificate).is_some_and(|it| trusted.contains(&it))
        };
        let (_lock, copy) = ca.lock()?;
        if self.is_replaced_by(&copy) && copy.cas.iter().all(is_in_use) {
            (self.0.cas, self.0.signer) = (copy.cas.clone(), copy.signer.clone());
            self.end_lost_ca();
            // The first machine may have been removed long ago, and is then revoked once more.
            self.shared_mut().removals.clear();
            // The disk of the first machine may have an old record. A merge would then take its
            // new certificates for those of a machine that has missed its revocation.
            let is_new = |it: &&Holder| it.machine().is_some() && it.depends_on(&copy.signer);
            for new in copy.holders.iter().filter(is_new) {
                self.0.holders.retain(|holder| holder.name != new.name);
                self.0.holders.push(new.clone());
            }
        }
        self.merge(&copy)
    }

    /// Whether the copy in `ca` has a CA from [`Authority::found_again`] that this record lacks.
    #[must_use]
    pub fn has_lost_ca(&self, ca: &Authority) -> bool {
        ca.shared_copy().is_ok_and(|copy| copy.is_some_and(|copy| self.is_replaced_by(&copy.0)))
    }

    fn is_replaced_by(&self, copy: &Record) -> bool {
        let steps = copy.shared.as_ref().map_or(0, |shared| shared.rotation_steps);
        // A record that is merely old can lack some rotations, but not hundreds.
        let steps_min = self.shared().rotation_steps + SKIPPED_ROTATIONS / 2 * STEPS;
        copy.cluster == self.0.cluster
            && steps >= steps_min
            && !copy.cas.iter().any(|ca| self.0.has_ca(&ca.id))
    }

    /// The other machines stay, so that they can return.
    fn end_lost_ca(&mut self) {
        self.withdraw(|_| true);
        for index in 0..self.0.holders.len() {
            if self.0.holders[index].machine().is_none() {
                self.revoke_certificates(index, |_| true);
            }
        }
        self.0.crl_number += 1;
    }

    /// The node of the machine `name`. It may be revoked, because its data can still be needed.
    fn returning(&self, name: &str) -> Result<&Holder, Error> {
        let found = self.0.holders.iter().find(|it| it.name == name && it.machine() == Some(name));
        found.ok_or_else(|| {
            Error::Refused(format!(
                "the machine {name:?} is unknown, and no new one can join while shard 0 has no \
                 leader: see `nbdctl ca list`"
            ))
        })
    }
}
