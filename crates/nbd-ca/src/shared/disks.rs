//! The certificates of a machine's disks. The machine signs them in its copy of the record.

use nbd_api::enrolment::NewMachine;
use nbd_tls::files::POLICY;

use super::AccessRecord;
use super::machines::holder_name;
use crate::files::{self, Content};
use crate::limits::SHARED_BYTES_MAX;
use crate::record::Holder;
use crate::renewal::parse_request;
use crate::signer::key_digest;
use crate::validity::now;
use crate::{Authority, BALANCER, Error, RenewalRequest, Role, install_trust};

impl Authority {
    /// Writes the TLS directory of `node`, a disk of this machine, unless that has a certificate.
    /// The key is on disk before the record changes, so a repeat makes no second certificate.
    ///
    /// # Errors
    /// The machine is revoked, the name is taken, the record is full, or the CA's files fail.
    pub fn certify_disk(&self, machine: &NewMachine, node: &str) -> Result<(), Error> {
        let (_lock, copy) = self.lock()?;
        let mut record = AccessRecord(copy);
        if record.is_revoked(&holder_name(Role::Control, &machine.name)) {
            return Err(Error::Refused(format!(
                "this machine is revoked: join with the token of `nbdctl invite machine {} \
                 --replace`",
                machine.name
            )));
        }
        let known = record.node_of(&machine.name, node);
        let present = known.and_then(|index| self.stored_certificate(&record.0.holders[index]));
        let is_valid = |it: &_| record.recognize(it).is_ok_and(|(_, it)| it.revoked_at.is_none());
        if present.as_ref().is_some_and(is_valid) {
            return Ok(());
        }
        let dir = self.directory(node);
        files::create_child(&dir, 0o755)?;
        let request = RenewalRequest::stored_in(&dir)?;
        let keys = [parse_request(request.pem())?.public_key];
        let has_key = |index: &usize| {
            let newest = record.0.holders[*index].certificates.last();
            newest.is_some_and(|it| it.key == Some(key_digest(&keys[0])) && it.not_after > now())
        };
        let certificates = if let Some(index) = known.filter(has_key) {
            record.sign_again(self, &[index], &keys, Some(machine))?
        } else {
            let index = known.map_or_else(|| record.0.admit(Role::Node, None, node), Ok)?;
            record.certify(self, &[index], &keys, Some(machine))?
        };
        record.pruned().check_room(SHARED_BYTES_MAX)?;
        record.0.save(&self.ca_dir())?;
        let policy = files::read(&self.directory(BALANCER).join(POLICY))?;
        files::replace(&dir, &[Content::public(POLICY, &policy)])?;
        install_trust(&dir, &self.with_earlier_lists(record.trust(self)?))?;
        request.install_as(Role::Node, &dir, &certificates.concat())
    }

    /// Revokes the certificates of `node`, if it is a disk of `machine`. The machine stays.
    ///
    /// # Errors
    /// The CA's files fail.
    pub fn revoke_disk(&self, machine: &str, node: &str) -> Result<(), Error> {
        let (_lock, copy) = self.lock()?;
        let mut record = AccessRecord(copy);
        let Some(index) = record.node_of(machine, node) else { return Ok(()) };
        record.revoke_certificates(index, |_| true);
        record.0.save(&self.ca_dir())
    }
}

impl AccessRecord {
    /// Whether a new disk may get this name.
    #[must_use]
    pub fn is_free_for_disk(&self, node: &str) -> bool {
        let mut namesakes = self.0.holders.iter().filter(|it| it.name.eq_ignore_ascii_case(node));
        namesakes.all(|it| it.name == node && it.role == Role::Node && it.is_revoked())
    }

    /// Fails if the record takes no further client. A disk needs as much room.
    pub fn check_room_for_disk(&self) -> Result<(), Error> {
        self.pruned().check_room_for_new()
    }

    /// The position of a node of `machine` that is not revoked.
    fn node_of(&self, machine: &str, node: &str) -> Option<usize> {
        let is_own = |it: &Holder| it.role == Role::Node && it.machine() == Some(machine);
        self.0.holders.iter().position(|it| it.name == node && is_own(it) && !it.is_revoked())
    }
}
