//! A machine's own copy of a shared record, and its keys of the CA.

use std::fs;
use std::path::PathBuf;

use nbd_api::enrolment::{CaKeys, Secret};
use rcgen::KeyPair;

use super::{AccessRecord, ROOT, Shared, machine_directory};
use crate::files::{self, Content};
use crate::limits::SHARED_BYTES_MAX;
use crate::record::{Holder, Record};
use crate::signer::{self, Signer};
use crate::{Authority, Digest, Error, Role};

impl Authority {
    /// Whether a cluster holds the record, so that this one is a copy.
    pub fn is_shared(&self) -> Result<bool, Error> {
        Ok(self.shared_copy()?.is_some())
    }

    /// Tells whether two directories have the same record.
    pub fn digest(&self) -> Result<String, Error> {
        Ok(Digest::of(self.lock()?.1.text()?.as_bytes()).as_str().to_owned())
    }

    /// The record in this directory, if it is shared.
    pub fn shared_copy(&self) -> Result<Option<AccessRecord>, Error> {
        Ok(Some(self.lock()?.1).filter(|record| record.shared.is_some()).map(AccessRecord))
    }

    /// The record as a cluster would hold it. Clients reach this CA's control API at `api`.
    ///
    /// # Errors
    /// A change of the CA is in progress, or the record is too large.
    pub fn for_adoption(&self, api: Vec<String>) -> Result<AccessRecord, Error> {
        let (_lock, mut record) = self.lock()?;
        if record.shared.is_none() && record.cas.len() > 1 {
            return Err(Error::ChangeInProgress);
        }
        for holder in &mut record.holders {
            let Some(present) = self.stored_certificate(holder) else { continue };
            for issued in
                holder.certificates.iter_mut().filter(|it| it.serial == present.identity.serial)
            {
                issued.key = signer::certified_key(&present);
            }
        }
        record.shared.get_or_insert_with(|| Shared { adopted_api: api, ..Shared::default() });
        let mut record = AccessRecord(record);
        record.prune();
        record.check_room(SHARED_BYTES_MAX)?;
        Ok(record)
    }

    /// Adds to `record` what only this directory knows.
    pub fn merge_into(&self, record: &mut AccessRecord) -> Result<(), Error> {
        record.merge(&self.lock()?.1)
    }

    /// Replaces the copy with `record`, and deletes the keys of retired CAs. Returns `false`, and
    /// changes nothing, while the copy knows something that `record` lacks.
    pub fn store_copy(&self, record: &AccessRecord) -> Result<bool, Error> {
        let (_lock, copy) = self.lock()?;
        if copy == record.0 {
            return Ok(true);
        }
        let mut merged = record.clone();
        merged.merge(&copy)?;
        if merged != *record {
            return Ok(false);
        }
        // Only `nbd-kube` writes a bundle, and its mount is read-only.
        if record.has_bundle() {
            return Ok(true);
        }
        for retired in copy.cas.iter().filter(|ca| !record.0.has_ca(&ca.id)) {
            // The key of a next CA may never have arrived.
            let _ = fs::remove_file(signer::key_path(&self.ca_dir(), retired));
        }
        record.0.save(&self.ca_dir()).map(|()| true)
    }

    /// Whether this directory has the key of each CA in `record`.
    #[must_use]
    pub fn has_keys(&self, record: &AccessRecord) -> bool {
        record.0.cas.iter().all(|ca| Signer::load(&self.ca_dir(), ca).is_ok())
    }

    /// Stores those of `keys` that belong to a CA in `record`.
    pub fn store_keys(&self, record: &AccessRecord, keys: &CaKeys) -> Result<(), Error> {
        for Secret(pem) in &keys.keys {
            let Ok(key) = KeyPair::from_pem(pem) else { continue };
            for ca in record.0.cas.iter().filter(|ca| signer::certifies(&ca.certificate, &key)) {
                files::replace(&self.ca_dir(), &[Content::secret(&signer::key_name(ca), pem)])?;
            }
        }
        Ok(())
    }

    pub(super) fn keys(&self, record: &AccessRecord) -> CaKeys {
        let read = |ca| files::read(&signer::key_path(&self.ca_dir(), ca)).ok().map(Secret);
        CaKeys { keys: record.0.cas.iter().filter_map(read).collect() }
    }

    pub(crate) fn directory_of(&self, holder: &Holder) -> PathBuf {
        let name = &holder.name;
        self.directory(holder.machine().map_or(name, |_| machine_directory(holder.role, name)))
    }

    /// Whether the TLS directory of `holder` is beside this CA. All machines use the same names.
    pub(crate) fn is_here(&self, record: &Record, holder: &Holder) -> bool {
        match holder.machine() {
            _ if record.shared.is_none() => true,
            Some(machine) if holder.role != Role::Node || holder.name == machine => {
                [machine, ROOT].iter().all(|name| self.directory(name).exists())
            }
            _ => self.stored_certificate(holder).is_some_and(|it| it.identity.name == holder.name),
        }
    }

    /// Fails if new files for `holder` would replace those of another holder.
    pub(crate) fn check_is_here(&self, record: &Record, holder: &Holder) -> Result<(), Error> {
        let is_free = || holder.machine().is_none() && self.stored_certificate(holder).is_none();
        if self.is_here(record, holder) || is_free() {
            return Ok(());
        }
        Err(Error::Refused(format!(
            "the TLS directory of {:?} is on another machine: run the command there",
            holder.name
        )))
    }

    pub(super) fn stored_certificate(&self, holder: &Holder) -> Option<nbd_tls::Certificate> {
        let (_, file) = files::key_and_certificate(holder.role);
        nbd_tls::Certificate::from_pem(&files::read(&self.directory_of(holder).join(file)).ok()?)
    }
}
