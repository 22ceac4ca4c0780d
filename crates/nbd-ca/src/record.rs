//! The CA's record of its own certificates and of all that it has issued: `ca/state.toml`.
//!
//! The record contains no key. It forgets no certificate, because a connection can outlive its
//! certificate, and a revocation must still end that connection.

use std::path::Path;

use jiff::{SignedDuration, Timestamp};
use nbd_access::Project;
use serde::{Deserialize, Serialize};

use crate::files::{self, Content};
use crate::limits::{DAY, DAYS_DEFAULT};
use crate::{Error, Role, names};

pub(crate) const FILE: &str = "state.toml";

/// Unknown keys are refused, because saving the record would drop what a later release has added.
#[derive(Debug, Serialize, Deserialize)]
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
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Ca {
    pub id: String,
    pub not_after: Timestamp,
    /// In PEM format.
    pub certificate: String,
}

/// A process, person or machine with a name.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Holder {
    pub name: String,
    pub role: Role,
    /// Earlier releases refuse a record with this key, so they cannot renew a client without it.
    pub project: Option<Project>,
    pub hosts: Vec<String>,
    /// Oldest first. A saved holder has at least one.
    pub certificates: Vec<Issued>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Issued {
    /// In lowercase hexadecimal.
    pub serial: String,
    /// The ID of the CA that signed the certificate.
    pub ca: String,
    pub issued_at: Timestamp,
    pub not_after: Timestamp,
    pub revoked_at: Option<Timestamp>,
}

impl Record {
    pub(crate) fn load(ca_dir: &Path) -> Result<Self, Error> {
        let path = ca_dir.join(FILE);
        let damaged = |reason: String| Error::Damaged { path: path.clone(), reason };
        let record: Self = toml::from_str(&files::read(&path)?)
            .map_err(|error| damaged(error.message().to_owned()))?;
        if !record.has_ca(&record.signer) {
            return Err(damaged("it lacks the CA that signs".to_owned()));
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
        let text = toml::to_string(self).map_err(Error::signing)?;
        files::replace(ca_dir, &[Content::secret(FILE, &text)])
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
        let same = |holder: &Holder| holder.name.eq_ignore_ascii_case(name);
        let name = name.to_owned();
        let Some(index) = self.holders.iter().position(same) else {
            self.holders.push(Holder {
                name,
                role,
                project,
                hosts: Vec::new(),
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
        Ok(index)
    }
}

impl Holder {
    pub(crate) fn is_revoked(&self) -> bool {
        self.certificates.last().is_some_and(|newest| newest.revoked_at.is_some())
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
