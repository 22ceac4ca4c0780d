//! Decides which files of a TLS directory take effect.
//!
//! An unusable or expired file replaces no valid one. Operators copy directories file by file, so
//! every mixture of old, new, missing and cut-off files must be harmless:
//!
//! | file | takes effect |
//! | --- | --- |
//! | certificate and key | if they match, and a trusted CA vouches for the certificate now |
//! | `ca-cert.pem` | if it vouches for the new certificate, or for the one in effect |
//! | `ca-crl.pem` | always, but it only adds: a running process forgets no revocation |
//! | `policy.toml` | unless it is missing or empty, because the defaults would close connections |
//!
//! If the certificate in effect is not valid either, any readable files replace it.

use std::collections::HashSet;
use std::sync::Arc;

use crate::files::{Authorities, Credentials, Files, Owner};
use crate::identity::CertificateId;
use crate::names::RevokedNames;
use crate::pinned::Servers;
use crate::{Certificate, LoadError, Policy, Reason, verify};

const RANDOM_SERIAL_DIGITS: usize = 32;

/// The files in effect.
#[derive(Debug, Clone)]
pub(crate) struct Loaded {
    pub(crate) owner: Owner,
    pub(crate) authorities: Authorities,
    /// `None` only for a client that merely verifies servers.
    pub(crate) own: Option<Credentials>,
    pub(crate) http: Option<Credentials>,
    pub(crate) revoked: Arc<HashSet<CertificateId>>,
    /// From the newest map. Unlike the lists, they shrink when a name returns.
    pub(crate) revoked_names: Arc<RevokedNames>,
    pub(crate) revocation_number: u64,
    /// Of the lists that were parsed last. They can be long, and are checked each second.
    pub(crate) revocations_hash: Option<u64>,
    pub(crate) policy: Policy,
    pub(crate) servers: Servers,
}

impl Loaded {
    /// Loads the files at the start. An expired or foreign certificate is no error here: the
    /// process must run, so that it serves plain connections and finds the next certificate.
    pub(crate) fn first(files: &Files, owner: Owner) -> Result<Self, LoadError> {
        let has_own = owner == Owner::Process || !files.cert.is_missing();
        let (authorities, own) =
            (files.authorities()?, has_own.then(|| files.credentials()).transpose()?);
        let (revoked, revocation_number) = files.revoked()?;
        Ok(Self {
            owner,
            authorities,
            own,
            http: files.http_credentials()?,
            revoked: Arc::new(revoked),
            revoked_names: Arc::default(),
            revocation_number,
            revocations_hash: Some(files.revocations_hash()),
            policy: files.policy()?.unwrap_or_default(),
            servers: Servers::Named,
        })
    }

    /// Takes what is usable in `files`. Also returns what is wrong with the rest.
    pub(crate) fn next(&self, files: &Files) -> (Self, Vec<LoadError>) {
        let (mut next, mut problems) = (self.clone(), Vec::new());
        problems.extend(next.take_revocations(files).err());
        problems.extend(next.take_policy(files).err());
        problems.extend(next.take_http(files).err());
        next.take_certificates(files, &mut problems);
        (next, problems)
    }

    /// Whether users of the directory can tell `self` and `other` apart.
    pub(crate) fn differs_from(&self, other: &Self) -> bool {
        let chains = |loaded: &Self| {
            [&loaded.own, &loaded.http].map(|own| Some(own.as_ref()?.certified.cert.clone()))
        };
        self.policy != other.policy
            || self.revoked.len() != other.revoked.len()
            || self.revoked_names != other.revoked_names
            || self.revocation_number != other.revocation_number
            || self.authorities.certificates != other.authorities.certificates
            || chains(self) != chains(other)
    }

    /// A connection can outlive its CA. The list of the successor then names its serial number.
    pub(crate) fn is_revoked(&self, certificate: &Certificate) -> bool {
        let id = &certificate.id;
        let issuers = || self.authorities.certificates.iter().map(|ca| &ca.id.0);
        let is_listed = |issuer: &Vec<u8>| self.revoked.contains(&(issuer.clone(), id.1.clone()));
        // Other CAs count their serial numbers from 1, so a short one proves nothing.
        let is_retired = id.1.len() >= RANDOM_SERIAL_DIGITS && issuers().all(|it| *it != id.0);
        self.refuses(certificate) || (is_retired && issuers().any(is_listed))
    }

    /// Whether the certificate is revoked, by its serial number or by its name.
    pub(crate) fn refuses(&self, certificate: &Certificate) -> bool {
        self.revoked.contains(&certificate.id) || self.revoked_names.covers(certificate)
    }

    /// Why peers refuse the certificate in effect.
    pub(crate) fn own_defect(&self) -> Option<Reason> {
        self.defect(&self.authorities, self.own.as_ref())
    }

    pub(crate) fn add_revoked(&mut self, listed: HashSet<CertificateId>) {
        if !listed.is_subset(&self.revoked) {
            Arc::make_mut(&mut self.revoked).extend(listed);
        }
    }

    fn take_revocations(&mut self, files: &Files) -> Result<(), LoadError> {
        let hash = Some(files.revocations_hash());
        if hash != self.revocations_hash {
            let (listed, number) = files.revoked()?;
            (self.revocation_number, self.revocations_hash) = (number, hash);
            self.add_revoked(listed);
        }
        Ok(())
    }

    fn take_policy(&mut self, files: &Files) -> Result<(), LoadError> {
        match files.policy()? {
            Some(policy) => self.policy = policy,
            None if self.policy == Policy::default() => {}
            None => return Err(files.policy.error("the file is missing or empty")),
        }
        Ok(())
    }

    fn take_http(&mut self, files: &Files) -> Result<(), LoadError> {
        let defect = |http: &Option<Credentials>| verify::time_defect(&http.as_ref()?.certificate);
        let new = files.http_credentials()?;
        let found = defect(&new);
        if found.is_none() || defect(&self.http).is_some() {
            self.http = new;
        }
        found.map_or(Ok(()), |reason| Err(files.http_cert.error(reason.to_string())))
    }

    fn take_certificates(&mut self, files: &Files, problems: &mut Vec<LoadError>) {
        let authorities = files.authorities().unwrap_or_else(|problem| {
            problems.push(problem);
            self.authorities.clone()
        });
        let own = match files.credentials() {
            Ok(own) => Some(own),
            Err(_) if self.own.is_none() && files.cert.is_missing() => None,
            Err(problem) => {
                problems.push(problem);
                self.own.clone()
            }
        };
        let Some(reason) = self.defect(&authorities, own.as_ref()) else {
            (self.authorities, self.own) = (authorities, own);
            return;
        };
        problems.push(files.cert.error(match &own {
            Some(own) if reason == Reason::ForeignCa => {
                let last = own.intermediates.last().unwrap_or(&own.certificate);
                format!("{reason}: {}", last.describe_issuer())
            }
            _ => reason.to_string(),
        }));
        if self.defect(&authorities, self.own.as_ref()).is_none() {
            self.authorities = authorities;
        } else if self.defect(&self.authorities, own.as_ref()).is_none() {
            self.own = own;
        } else if self.own_defect().is_some() {
            (self.authorities, self.own) = (authorities, own);
        }
    }

    fn defect(&self, authorities: &Authorities, own: Option<&Credentials>) -> Option<Reason> {
        let own = own?;
        if self.revoked.contains(&own.certificate.id) {
            return Some(Reason::Revoked);
        }
        verify::own_chain(authorities, own, self.owner).err()
    }
}
