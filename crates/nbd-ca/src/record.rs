//! The CA's record of its own certificates and of all that it has issued: `ca/state.toml`.
//!
//! The record contains no key. It keeps expired certificates, because a connection can outlive its
//! certificate, and a revocation must still end that connection.

use std::ops::Range;
use std::path::Path;

use jiff::{SignedDuration, Timestamp};
use nbd_access::Project;
use nbd_tls::names::generation;
use serde::{Deserialize, Serialize};

use crate::files::{self, Content};
use crate::limits::{DAY, DAYS_DEFAULT};
use crate::shared::{Shared, check_unreserved};
use crate::{Digest, Error, Role, names};

pub(crate) const FILE: &str = "state.toml";

/// Unknown keys are refused, because saving the record would drop what a later release has added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Record {
    pub cluster: String,
    /// The hosts that every certificate of a process contains.
    pub hosts: Vec<String>,
    /// The number of the latest revocation list.
    pub crl_number: u64,
    /// The ID of the CA that signs new certificates.
    pub signer: String,
    /// One CA, or the old and the next one during a change.
    pub cas: Vec<Ca>,
    pub holders: Vec<Holder>,
    /// Set if the cluster map holds the record. Earlier releases then refuse this copy.
    pub shared: Option<Shared>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Ca {
    pub id: String,
    pub not_after: Timestamp,
    /// In PEM format.
    pub certificate: String,
}

/// A process, person or machine with a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Holder {
    pub name: String,
    pub role: Role,
    /// Earlier releases refuse a record with this key, so they cannot renew a client without it.
    pub project: Option<Project>,
    pub hosts: Vec<String>,
    /// Set if `init` or `join` has set the holder up.
    pub enrolment: Option<Enrolment>,
    /// Oldest first. A saved holder has at least one.
    pub certificates: Vec<Issued>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Issued {
    /// In lowercase hexadecimal.
    pub serial: String,
    /// The ID of the CA that signed the certificate.
    pub ca: String,
    pub issued_at: Timestamp,
    pub not_after: Timestamp,
    pub revoked_at: Option<Timestamp>,
    /// Of the public key; only in a shared record. A stolen CA can forge all other fields.
    pub key: Option<Digest>,
}

/// A client has no machine and no address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Enrolment {
    pub machine: Option<String>,
    /// Where clients reach this load balancer or control API.
    pub address: Option<String>,
    /// A client has got a certificate of the next CA, but has not presented it yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unconfirmed: bool,
}

impl Record {
    pub(crate) fn load(ca_dir: &Path) -> Result<Self, Error> {
        let path = ca_dir.join(FILE);
        Self::parse(&files::read(&path)?, &path)
    }

    pub(crate) fn parse(text: &str, path: &Path) -> Result<Self, Error> {
        let damaged = |reason: String| Error::Damaged { path: path.to_owned(), reason };
        let mut record: Self =
            toml::from_str(text).map_err(|error| damaged(error.message().to_owned()))?;
        record.unpack().ok_or_else(|| damaged("a revoked certificate is unreadable".to_owned()))?;
        if !record.has_ca(&record.signer) {
            return Err(damaged("it lacks the CA that signs".to_owned()));
        }
        if !record.cas.iter().all(|ca| ca.id.bytes().all(|byte| byte.is_ascii_alphanumeric())) {
            return Err(damaged("a CA has an invalid ID".to_owned()));
        }
        for holder in &record.holders {
            names::check_holder(&holder.name).map_err(|error| damaged(error.to_string()))?;
            if holder.certificates.is_empty() {
                return Err(damaged(format!("{:?} has no certificate", holder.name)));
            }
        }
        Ok(record)
    }

    pub(crate) fn save(&self, ca_dir: &Path) -> Result<(), Error> {
        files::replace(ca_dir, &[Content::secret(FILE, &self.text()?)])
    }

    pub(crate) fn text(&self) -> Result<String, Error> {
        toml::to_string(self.packed().as_ref().unwrap_or(self)).map_err(Error::signing)
    }

    /// A record without holders, whose only CA is `ca`.
    pub(crate) fn new(cluster: &str, hosts: &[String], ca: &Ca) -> Self {
        Self {
            cluster: cluster.to_owned(),
            hosts: hosts.to_vec(),
            crl_number: 1,
            signer: ca.id.clone(),
            cas: vec![ca.clone()],
            holders: Vec::new(),
            shared: None,
        }
    }

    /// The ID of the CA that signs for `role`. In a rotation, clients change before processes.
    pub(crate) fn signer_of(&self, role: Role) -> &str {
        let is_early =
            !role.is_process() && self.shared.as_ref().is_some_and(Shared::moves_clients);
        self.cas.last().filter(|_| is_early).map_or(&self.signer, |next| &next.id)
    }

    /// The position of a holder, and those of all its certificates or of the one with this number.
    pub(crate) fn select(&self, name_or_serial: &str) -> Result<(usize, Range<usize>), Error> {
        if let Ok(index) = self.find(name_or_serial) {
            return Ok((index, 0..self.holders[index].certificates.len()));
        }
        let (index, position) = self.find_serial(name_or_serial)?;
        Ok((index, position..position + 1))
    }

    pub(crate) fn has_ca(&self, id: &str) -> bool {
        self.cas.iter().any(|ca| ca.id == id)
    }

    /// The position of the holder `name`.
    pub(crate) fn find(&self, name: &str) -> Result<usize, Error> {
        let found = self.holders.iter().position(|holder| holder.name == name);
        found.ok_or_else(|| Error::Unknown(name.to_owned()))
    }

    /// The positions of a holder and of its certificate. `serial` may be in the form of openssl.
    pub(crate) fn find_serial(&self, serial: &str) -> Result<(usize, usize), Error> {
        let wanted = serial.replace(':', "").to_ascii_lowercase();
        let found = self.holders.iter().enumerate().find_map(|(index, holder)| {
            Some((index, holder.certificates.iter().position(|issued| issued.serial == wanted)?))
        });
        found.ok_or_else(|| Error::Unknown(serial.to_owned()))
    }

    /// Returns the position of a holder that may get its first certificate. The name of a revoked
    /// holder can be used again, with the same role and project.
    pub(crate) fn admit(
        &mut self,
        role: Role,
        project: Option<Project>,
        name: &str,
    ) -> Result<usize, Error> {
        names::check_holder(name)?;
        if self.shared.is_some() && self.find(name).is_err() {
            check_unreserved(name)?;
        }
        let same = |holder: &Holder| holder.name.eq_ignore_ascii_case(name);
        let name = name.to_owned();
        let Some(index) = self.holders.iter().position(same) else {
            self.holders.push(Holder {
                name,
                role,
                project,
                hosts: Vec::new(),
                enrolment: None,
                certificates: Vec::new(),
            });
            return Ok(self.holders.len() - 1);
        };
        let holder = &self.holders[index];
        if holder.name != name {
            return Err(Error::SimilarName { name, existing: holder.name.clone() });
        }
        if holder.role == role && holder.project != project {
            return Err(Error::OtherProject(name));
        }
        if holder.role != role || !holder.is_revoked() {
            return Err(Error::NameTaken { name, role: holder.role });
        }
        self.holders[index].enrolment = None;
        Ok(index)
    }
}

impl Holder {
    pub(crate) fn machine(&self) -> Option<&str> {
        self.enrolment.as_ref()?.machine.as_deref()
    }

    /// Whether the holder needs this CA. After a revocation, it may use an earlier certificate.
    pub(crate) fn depends_on(&self, ca: &str) -> bool {
        let in_use = self.certificates.iter().rfind(|issued| issued.revoked_at.is_none());
        in_use.is_some_and(|issued| issued.ca == ca)
    }

    pub(crate) fn is_revoked(&self) -> bool {
        self.certificates.last().is_some_and(|newest| newest.revoked_at.is_some())
    }

    /// The generation of the next certificate. An earlier release signs only the first generation,
    /// so the newest certificate may not have the highest.
    pub(crate) fn next_generation(&self) -> u64 {
        let valid = self.certificates.iter().filter(|issued| issued.revoked_at.is_none());
        valid.map(|issued| generation(&issued.serial)).fold(self.generation(), u64::max)
    }

    /// The lowest generation that is accepted.
    ///
    /// A revocation of all certificates raises it to the time of the revocation, in seconds. So it
    /// also passes the generations that a recovery of shard 0 has lost.
    pub(crate) fn generation(&self) -> u64 {
        let after = |issued: &Issued| {
            let time = u64::try_from(issued.revoked_at?.as_second()).unwrap_or(0);
            Some(time.max(generation(&issued.serial)) + 1)
        };
        let revoked = self.certificates.iter().try_fold(0, |max, it| Some(after(it)?.max(max)));
        revoked.or_else(|| Some(generation(&self.certificates.last()?.serial))).unwrap_or(0)
    }

    /// The lifetime of the newest certificate, which a renewal keeps.
    pub(crate) fn lifetime(&self) -> SignedDuration {
        let newest = self.certificates.last();
        let lifetime = newest.map(|newest| newest.not_after.duration_since(newest.issued_at));
        lifetime.filter(SignedDuration::is_positive).unwrap_or_else(|| DAY * DAYS_DEFAULT.into())
    }

    /// Adds hosts to later certificates. Only processes have hosts.
    pub(crate) fn add_hosts(&mut self, hosts: &[String]) -> Result<(), Error> {
        for host in hosts {
            let host = names::canonical_host(host)?;
            if self.role.is_process() && !self.hosts.contains(&host) {
                self.hosts.push(host);
            }
        }
        Ok(())
    }
}
