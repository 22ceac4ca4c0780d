//! The keys of a machine or client that joins, and the TLS directories that it writes.
//!
//! The keys are on disk before the cluster sees them. A join that was killed thus sends the same
//! keys again, which costs no further use of its invitation.

use std::path::{Path, PathBuf};
use std::{fs, io};

use nbd_api::enrolment::{Enrolled, InvitationKind, NewMachine};
use nbd_tls::files::POLICY;
use rcgen::KeyPair;

use crate::files::{self, Content};
use crate::record::Record;
use crate::shared::{MACHINE_ROLES, machine_directory};
use crate::signer::{self, Signer};
use crate::trust::trust_files;
use crate::{
    AccessRecord, Addresses, Authority, Error, Mode, Policy, RenewalRequest, Role, check_cluster,
    check_machine,
};

pub(crate) const KEYS: &str = ".join-keys.pem";

const SEALING_KEY: &str = "sealing.key";

#[derive(Debug)]
pub struct Applicant {
    dir: PathBuf,
    requests: Vec<RenewalRequest>,
}

impl Applicant {
    /// Loads the keys of an earlier attempt in `dir`, or creates them.
    pub fn open(dir: &Path, kind: InvitationKind) -> Result<Self, Error> {
        let is_machine = kind == InvitationKind::Machine;
        files::create_directory(dir, if is_machine { 0o755 } else { 0o700 })?;
        let _lock = files::lock(dir)?;
        let stored = files::read(&dir.join(KEYS)).unwrap_or_default();
        let stored = nbd_tls::pem::blocks(&stored).unwrap_or_default();
        let mut keys = Vec::from_iter(stored.iter().filter_map(|pem| KeyPair::from_pem(pem).ok()));
        let wanted = if is_machine { MACHINE_ROLES.len() } else { 1 };
        if keys.len() != wanted {
            keys = (0..wanted).map(|_| signer::new_key()).collect::<Result<_, _>>()?;
            let text = String::from_iter(keys.iter().map(KeyPair::serialize_pem));
            files::replace(dir, &[Content::secret(KEYS, &text)])?;
        }
        let requests = keys.into_iter().map(RenewalRequest::of).collect::<Result<_, _>>()?;
        Ok(Self { dir: dir.to_owned(), requests })
    }

    /// The signing requests, in the order that the cluster expects.
    #[must_use]
    pub fn requests(&self) -> Vec<String> {
        self.requests.iter().map(|request| request.pem().to_owned()).collect()
    }

    /// Writes the directories of a machine, or the files of a client. Safe to repeat.
    pub fn install(&self, answer: &Enrolled, machine: Option<&NewMachine>) -> Result<(), Error> {
        let Some(machine) = machine else { return self.write(0, Role::Client, &self.dir, answer) };
        let grant =
            answer.machine.as_ref().ok_or_else(|| Error::signing("the answer lacks the CA"))?;
        let (ca, record) =
            (Authority { dir: self.dir.clone() }, AccessRecord::parse(&grant.record)?);
        files::create_child(&ca.ca_dir(), 0o700)?;
        ca.store_keys(&record, &grant.ca_keys)?;
        if let Some(key) = &grant.sealing_key {
            files::replace(&ca.ca_dir(), &[Content::secret(SEALING_KEY, &format!("{}\n", key.0))])?;
        }
        record.0.save(&ca.ca_dir())?;
        let renew = Some(format!("https://{}", machine.api));
        let policy = Policy { renew, ..Policy::all(Mode::Require) }.to_string();
        for (index, role) in MACHINE_ROLES.into_iter().enumerate() {
            let dir = ca.directory(machine_directory(role, &machine.name));
            files::create_child(&dir, 0o755)?;
            // A process needs its certificate to start, so it never runs without this policy.
            if role.is_process() {
                files::replace(&dir, &[Content::public(POLICY, &policy)])?;
            }
            self.write(index, role, &dir, answer)?;
        }
        Ok(())
    }

    /// Deletes the keys of [`open`](Self::open), once nothing will repeat the join.
    pub fn finish(dir: &Path) -> Result<(), Error> {
        let path = dir.join(KEYS);
        match fs::remove_file(&path) {
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(Error::io("delete", &path)),
        }
    }

    fn write(&self, index: usize, role: Role, dir: &Path, answer: &Enrolled) -> Result<(), Error> {
        let pair = self.requests.get(index).zip(answer.certificates.get(index));
        let (request, pem) =
            pair.ok_or_else(|| Error::signing("the answer lacks a certificate"))?;
        files::replace(dir, &trust_files(&answer.trust))?;
        request.install_as(role, dir, pem)?;
        if !role.is_process() {
            Addresses { api: answer.api.clone(), nbd: answer.nbd.clone() }.save(dir)?;
        }
        Ok(())
    }
}

impl Authority {
    /// The control API's sealing key. It lies beside the CA's key, which no other service sees.
    #[must_use]
    pub fn sealing_key_file(&self) -> PathBuf {
        self.ca_dir().join(SEALING_KEY)
    }

    /// Creates the CA of a new cluster, and enrols its first machine. A repeat keeps the CA.
    ///
    /// # Errors
    /// A name is invalid, `dir` has another CA, or a write fails.
    pub fn found(dir: &Path, cluster: &str, machine: &NewMachine) -> Result<Self, Error> {
        check_cluster(cluster)?;
        check_machine(machine)?;
        let ca = Self { dir: dir.to_owned() };
        files::create_directory(dir, 0o755)?;
        let lock = files::lock(dir)?;
        if !ca.ca_dir().exists() {
            let signer = Signer::generate()?;
            let record = Record::new(cluster, &[], &signer.ca);
            ca.create(&signer, &Record { shared: Some(<_>::default()), ..record })?;
        }
        drop(lock);
        let is_own = |AccessRecord(record): &AccessRecord| {
            record.cluster == cluster
                && record.holders.iter().all(|it| it.machine() == Some(&machine.name))
        };
        let mut record =
            ca.shared_copy()?.filter(is_own).ok_or_else(|| Error::Exists(dir.to_owned()))?;
        let holders = match record.0.holders.len() {
            0 => record.admit_machine(&machine.name)?,
            count => (0..count).collect(),
        };
        ca.install_founder(&mut record, &holders, machine).map(|()| ca)
    }

    /// Certifies the `holders` of the machine that has made the CA, and writes their directories.
    pub(crate) fn install_founder(
        &self,
        record: &mut AccessRecord,
        holders: &[usize],
        machine: &NewMachine,
    ) -> Result<(), Error> {
        let applicant = Applicant::open(&self.dir, InvitationKind::Machine)?;
        let answer = record.enrol_founder(self, holders, machine, &applicant.requests())?;
        applicant.install(&answer, Some(machine))?;
        Applicant::finish(&self.dir)
    }
}
