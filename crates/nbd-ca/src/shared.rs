//! The record that the cluster map holds.
//!
//! A control API changes its own copy in memory, and the leader of shard 0 accepts the result if no
//! other change came first. Only then may the control API answer. Otherwise it starts again, so
//! each change must also cope with a record that has it already.
//!
//! - `invitations`, `enrolment`: who may join, and the join.
//! - `machines`, `disks`: the holders of a machine, and those of its further disks.
//! - `tokens`, `certificates`: bearer tokens; renewal and revocation.
//! - `reissue`: the return of a client whose certificate has expired.
//! - `revoked_names`: the revocation of certificates that the record lacks.
//! - `forgetting`, `packing`: what leaves the record; the short form of revoked clients.
//! - `rotation`: the change of the CA.
//! - `copy`, `merge`: the copy on each machine, and what the cluster takes from it.
//! - `own_machine`: what a machine signs for itself, without a leader.
//! - `returning`: machines that have lost their system disks; a lost CA.
//! - `bundle`: the copy in a Secret of Kubernetes.

mod bundle;
mod certificates;
mod copy;
mod disks;
mod enrolment;
mod forgetting;
mod invitations;
mod machines;
mod merge;
mod own_machine;
mod packing;
mod reissue;
mod returning;
mod revoked_names;
mod rotation;
#[cfg(test)]
mod tests;
mod tokens;

use nbd_api::enrolment::Trust;
use serde::{Deserialize, Serialize};

pub use self::bundle::Bundle;
use self::invitations::Invited;
pub(crate) use self::machines::{MACHINE_ROLES, check_unreserved, machine_directory};
pub use self::machines::{ROOT, check_machine};
use self::tokens::Token;
use crate::limits::{SHARED_NEW_BYTES_MAX, SHARED_WARNING_BYTES};
use crate::record::Record;
use crate::{Authority, Error};

/// Upper bounds for the line with the time of a revocation, and for an entry of a list.
const TIME_BYTES: usize = 36;
const LIST_ENTRY_BYTES: usize = 56;

/// A client renews every 200 days, and each certificate stays for 765.
const CERTIFICATES_PER_NAME: usize = 4;
const CERTIFICATE_BYTES: usize = 320;

/// For two CAs with their empty lists, and the marks of the last removed nodes.
const SPARE_BYTES: usize = 16 << 10;

/// The certificates, tokens and invitations of a cluster. It holds no key and no secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessRecord(pub(crate) Record);

/// What only a shared record has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Shared {
    /// The steps of all rotations so far.
    rotation_steps: u64,
    /// The addresses of the control API that had the CA before the cluster adopted it.
    adopted_api: Vec<String>,
    /// The data directories of the removed nodes whose certificates are dealt with.
    removals: Vec<String>,
    /// Whether the certificates of all processes come from a [`Bundle`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_bundle: bool,
    /// Set if the text has the [short form](packing). In memory, the holders have these entries.
    revoked: Option<Vec<String>>,
    tokens: Vec<Token>,
    invitations: Vec<Invited>,
}

impl AccessRecord {
    /// Reads the result of [`text`](Self::text).
    pub fn parse(text: &str) -> Result<Self, Error> {
        let mut record = Record::parse(text, "the access record".as_ref())?;
        record.shared.get_or_insert_default();
        Ok(Self(record))
    }

    pub fn text(&self) -> Result<String, Error> {
        self.0.text()
    }

    /// Rises with each change that all processes must confirm.
    #[must_use]
    pub const fn revocation_number(&self) -> u64 {
        self.0.crl_number
    }

    /// Signs the revocation lists.
    pub fn trust(&self, ca: &Authority) -> Result<Trust, Error> {
        ca.trust(&self.0)
    }

    /// Whether the record will soon refuse new clients and tokens, or does so already.
    #[must_use]
    pub fn is_almost_full(&self) -> bool {
        self.check_room_with_renewals(SHARED_WARNING_BYTES).is_err()
    }

    /// Fails unless the record would still fit after the revocation of all that it holds.
    pub(crate) fn check_room(&self, bytes_max: usize) -> Result<(), Error> {
        let all = || self.0.holders.iter().flat_map(|holder| &holder.certificates);
        let revocable = all().filter(|it| it.revoked_at.is_none()).count() + self.tokens().len();
        let reserved = SPARE_BYTES + all().count() * LIST_ENTRY_BYTES + revocable * TIME_BYTES;
        if self.text()?.len() + reserved > bytes_max {
            return Err(Error::Refused(
                "the cluster's record of certificates and tokens is full: revoke unused clients, \
                 whose entries leave it some months after their certificates expire"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    pub(crate) fn check_room_for_new(&self) -> Result<(), Error> {
        self.check_room_with_renewals(SHARED_NEW_BYTES_MAX)
    }

    /// A new client or token must leave room for the renewals of all names.
    fn check_room_with_renewals(&self, bytes_max: usize) -> Result<(), Error> {
        let live = self.0.holders.iter().filter(|holder| !holder.is_revoked());
        let coming: usize =
            live.map(|it| CERTIFICATES_PER_NAME.saturating_sub(it.certificates.len())).sum();
        self.check_room(bytes_max.saturating_sub(coming * CERTIFICATE_BYTES))
    }

    fn shared(&self) -> &Shared {
        self.0.shared.as_ref().expect("each constructor sets it")
    }

    fn shared_mut(&mut self) -> &mut Shared {
        self.0.shared.get_or_insert_default()
    }
}
