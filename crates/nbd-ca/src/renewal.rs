//! Renewal by request: a process creates a key, and the CA certifies it for the same identity.

use std::fmt;
use std::path::Path;

use nbd_planted::{Fault, is_planted};
use rcgen::{CertificateParams, CertificateSigningRequestParams, DnType, DnValue, KeyPair};

use crate::files::{self, Content};
use crate::limits::{CLIENT_RENEWALS_MAX, DAY, RENEWALS_PER_DAY_MAX, REQUEST_BYTES_MAX};
use crate::record::{Holder, Issued, Record};
use crate::validity::now;
use crate::{Authority, Error, Role, Validity, signer};

pub(crate) const PENDING_KEY: &str = ".renewal-key.pem";

/// A new key of a process, and the request to certify it. The key never leaves the process.
pub struct RenewalRequest {
    key: KeyPair,
    pem: String,
}

impl RenewalRequest {
    /// # Errors
    /// The system provides no random numbers.
    pub fn new() -> Result<Self, Error> {
        Self::of(signer::new_key()?)
    }

    /// Like [`new`](Self::new), but each attempt for the TLS directory `dir` has the same key until
    /// one succeeds. A full disk or a lost answer then costs a shared record no further entries.
    pub fn stored_in(dir: &Path) -> Result<Self, Error> {
        let _lock = files::lock(dir)?;
        let stored =
            files::read(&dir.join(PENDING_KEY)).ok().and_then(|pem| KeyPair::from_pem(&pem).ok());
        let key = stored.map_or_else(signer::new_key, Ok)?;
        files::replace(dir, &[Content::secret(PENDING_KEY, &key.serialize_pem())])?;
        Self::of(key)
    }

    /// A request for the key of the client's present certificate in `dir`.
    pub fn for_present_key(dir: &Path) -> Result<Self, Error> {
        let (key_file, certificate_file) = files::key_and_certificate(Role::Client);
        let (path, certificate) = (dir.join(key_file), files::read(&dir.join(certificate_file))?);
        let blocks = nbd_tls::pem::blocks(&files::read(&path)?).unwrap_or_default();
        let mut keys = blocks.iter().filter_map(|pem| KeyPair::from_pem(pem).ok());
        let reason = "it lacks the key of the certificate".to_owned();
        let key = keys.find(|key| signer::certifies(&certificate, key));
        Self::of(key.ok_or(Error::Damaged { path, reason })?)
    }

    pub(crate) fn of(key: KeyPair) -> Result<Self, Error> {
        let request = CertificateParams::default().serialize_request(&key);
        let pem = request.and_then(|request| request.pem()).map_err(Error::signing)?;
        Ok(Self { key, pem })
    }

    /// The request for [`Authority::sign_renewal`]: PKCS #10 in PEM format.
    #[must_use]
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Writes the key and the CA's answer to the TLS directory of a process.
    ///
    /// # Errors
    /// `certificate` does not belong to the key, or `dir` is not writable.
    pub fn install(&self, dir: &Path, certificate: &str) -> Result<(), Error> {
        self.install_as(Role::Node, dir, certificate)
    }

    /// Like [`install`](Self::install), for the directory of a client.
    pub fn install_client(&self, dir: &Path, certificate: &str) -> Result<(), Error> {
        self.install_as(Role::Client, dir, certificate)
    }

    pub(crate) fn install_as(
        &self,
        role: Role,
        dir: &Path,
        certificate: &str,
    ) -> Result<(), Error> {
        if !signer::certifies(certificate, &self.key) {
            return Err(Error::signing("the answer is no certificate for the new key"));
        }
        let (key_file, certificate_file) = files::key_and_certificate(role);
        let key = self.key.serialize_pem();
        // Several load balancers can share a directory, and must not mix their pairs.
        let _lock = files::lock(dir)?;
        // A process uses the key that matches its certificate. With both keys in the file, it can
        // start after a crash at any step.
        let both = key.clone() + &files::read(&dir.join(key_file)).unwrap_or_default();
        files::replace(dir, &[Content::secret(key_file, &both)])?;
        files::replace(dir, &[Content::public(certificate_file, certificate)])?;
        // Only `stored_in` makes this file.
        let _ = std::fs::remove_file(dir.join(PENDING_KEY));
        files::replace(dir, &[Content::secret(key_file, &key)])
    }
}

impl fmt::Debug for RenewalRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RenewalRequest").finish_non_exhaustive()
    }
}

impl Authority {
    /// Fails as [`sign_renewal`](Self::sign_renewal) would for a valid request, but signs nothing.
    ///
    /// # Errors
    /// The holder of `serial` may not renew, or the CA's files fail.
    pub fn check_renewal(&self, serial: &str) -> Result<(), Error> {
        let (_lock, record) = self.lock()?;
        find_renewable(&record, serial)?;
        self.signer(&record)?;
        files::check_writable(&self.ca_dir())
    }

    /// Certifies the key in `request` for the holder of the certificate `serial` (hexadecimal).
    /// The caller must have verified that the sender owns this certificate. Returns the new
    /// certificate in PEM format.
    ///
    /// Role, name, hosts and lifetime come from the CA's record. The request supplies only the key.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] for a malformed request. [`Error::Unknown`], [`Error::Revoked`] or
    /// [`Error::NotRenewable`] if the sender may not renew. Other errors concern the CA's files.
    pub fn sign_renewal(&self, serial: &str, request: &str) -> Result<String, Error> {
        let request = parse_request(request)?;
        let (_lock, mut record) = self.lock()?;
        let certificate = self.renew_in(&mut record, serial, &request)?;
        record.save(&self.ca_dir())?;
        Ok(certificate)
    }

    pub(crate) fn renew_in(
        &self,
        record: &mut Record,
        serial: &str,
        request: &CertificateSigningRequestParams,
    ) -> Result<String, Error> {
        let index = find_renewable(record, serial)?;
        let signer = self.signer_for(record, record.holders[index].role)?;
        let holder = &mut record.holders[index];
        let key = Some(signer::key_digest(&request.public_key));
        if let Some(newest) = holder.certificates.last()
            && (newest.key == key && newest.serial != serial && newest.ca == signer.ca.id)
        {
            let start = Validity::starting(newest.issued_at, holder.lifetime()).not_before;
            return signer.sign(&record.cluster, holder, &request.public_key, newest, start);
        }
        if is_planted(Fault::RenewalChangesName)
            && let Some(DnValue::Utf8String(name)) =
                request.params.distinguished_name.get(&DnType::CommonName)
        {
            holder.name.clone_from(name);
        }
        let validity = Validity::starting(now(), holder.lifetime());
        signer.certify(&record.cluster, holder, &request.public_key, validity)
    }
}

pub(crate) fn parse_request(pem: &str) -> Result<CertificateSigningRequestParams, Error> {
    if pem.len() > REQUEST_BYTES_MAX {
        return Err(Error::InvalidRequest(format!("it exceeds {REQUEST_BYTES_MAX} bytes")));
    }
    CertificateSigningRequestParams::from_pem(pem)
        .map_err(|error| Error::InvalidRequest(error.to_string()))
}

/// Whether half of the lifetime has passed, or another CA signs now. A client may run seldom, so
/// it renews earlier than a process.
fn is_due(record: &Record, holder: &Holder, issued: &Issued) -> bool {
    let half = issued.not_after.duration_since(issued.issued_at) / 2;
    issued.ca != record.signer_of(holder.role) || issued.not_after.duration_since(now()) <= half
}

/// The position of the holder of `serial`, if that certificate may renew itself now.
pub(crate) fn find_renewable(record: &Record, serial: &str) -> Result<usize, Error> {
    let (index, position) = record.find_serial(serial)?;
    let holder = &record.holders[index];
    let (presented, is_client) = (&holder.certificates[position], !holder.role.is_process());
    if presented.revoked_at.is_some() || holder.is_revoked() {
        return Err(Error::Revoked(holder.name.clone()));
    }
    let now = now();
    let recent = holder.certificates.iter().filter(|issued| issued.issued_at > now - DAY);
    let reason = if is_client && holder.enrolment.is_none() {
        "only processes, and clients that have joined, renew their own certificates"
    } else if is_client && !is_due(record, holder, presented) {
        "it is not due yet"
    } else if is_client && holder.certificates.len() - position > CLIENT_RENEWALS_MAX {
        "it was renewed too often"
    } else if presented.not_after < now {
        "it has expired"
    } else if !record.has_ca(&presented.ca) {
        "its CA is retired"
    } else if recent.count() >= RENEWALS_PER_DAY_MAX {
        "it was renewed too often within a day"
    } else {
        return Ok(index);
    };
    Err(Error::NotRenewable { name: holder.name.clone(), reason })
}
