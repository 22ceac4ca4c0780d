//! The commands of an operator: create a CA, issue, renew, revoke, list, change the CA.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use nbd_access::Project;
use nbd_api::enrolment::Trust;
use nbd_tls::files::{CA_CERT, CA_CRL, POLICY};
use serde::Serialize;

use crate::files::{self, CA_DIRECTORY, Content};
use crate::limits::SHARED_CLIENT_BYTES_MAX;
use crate::record::{self, Holder, Record};
use crate::signer::{self, Signer};
use crate::trust::{install_trust, trust_files};
use crate::validity::now;
use crate::{AccessRecord, Error, Policy, Role, Validity, names};

/// The name of the certificate and the directory that all load balancers share.
pub const BALANCER: &str = "balancer";
/// The name of the control API's certificate and directory.
pub const CONTROL: &str = "control";

/// A new CA is built here and then renamed, so that it exists completely or not at all.
pub(crate) const STAGING_DIRECTORY: &str = ".ca.new";

/// The directory of a cluster CA.
#[derive(Debug, Clone)]
pub struct Authority {
    pub(crate) dir: PathBuf,
}

/// What [`Authority::init`] creates.
#[derive(Debug, Clone, Default)]
pub struct Setup {
    pub cluster: String,
    pub nodes: Vec<Node>,
    /// Host names and IP addresses for the certificates of all processes, also of later ones.
    pub hosts: Vec<String>,
    pub policy: Policy,
    pub validity: Validity,
}

#[derive(Debug, Clone)]
pub struct Node {
    pub name: String,
    /// The node's own host names and IP addresses.
    pub hosts: Vec<String>,
}

/// A certificate that the CA has issued.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Certificate {
    pub name: String,
    pub role: Role,
    /// The project to which a client is restricted.
    pub project: Option<Project>,
    /// In lowercase hexadecimal.
    pub serial: String,
    /// The hosts in the newest certificate of this name.
    pub hosts: Vec<String>,
    /// The ID of the CA that signed the certificate.
    pub ca: String,
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
    pub revoked_at: Option<Timestamp>,
    /// Whether this name has a newer certificate.
    pub superseded: bool,
    /// The TLS directory of this name. Empty if a shared record has it on another machine.
    pub directory: PathBuf,
}

/// A CA certificate that the TLS directories trust.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Issuer {
    pub id: String,
    pub expires_at: Timestamp,
    /// Whether this CA signs new certificates.
    pub signs: bool,
}

/// A key and its certificate in PEM format, for the holder at this position of the record.
pub(crate) struct Pair {
    holder: usize,
    key: String,
    certificate: String,
}

impl Authority {
    /// Creates a CA in `dir`, with TLS directories for the nodes, [`BALANCER`] and [`CONTROL`].
    ///
    /// # Errors
    /// `dir` already contains a CA or its certificates, a name is invalid, or a write fails.
    pub fn init(dir: &Path, setup: &Setup) -> Result<Self, Error> {
        names::check_cluster(&setup.cluster)?;
        let signer = Signer::generate()?;
        let mut record = Record::new(&setup.cluster, &setup.hosts, &signer.ca);
        // Load balancers and control APIs usually run on the machines of the nodes.
        let machines = Vec::from_iter(setup.nodes.iter().flat_map(|node| node.hosts.clone()));
        let mut control = machines.clone();
        control.extend(setup.policy.renewal_host().map(str::to_owned));
        let shared = [(Role::Balancer, BALANCER, &*machines), (Role::Control, CONTROL, &*control)];
        let nodes = setup.nodes.iter().map(|node| (Role::Node, &*node.name, &*node.hosts));
        let mut pairs = Vec::new();
        for (role, name, hosts) in shared.into_iter().chain(nodes) {
            let index = admit(&mut record, role, None, name, hosts)?;
            pairs.push(new_pair(&signer, &mut record, index, setup.validity)?);
        }

        files::create_directory(dir, 0o755)?;
        let _lock = files::lock(dir)?;
        let authority = Self { dir: dir.to_owned() };
        // The operator may have moved the CA's key to a safe place and left the certificates here.
        let in_use = |dir: &Path| dir.join(CA_CERT).exists();
        if authority.ca_dir().exists()
            || in_use(dir)
            || record.holders.iter().any(|holder| in_use(&authority.directory(&holder.name)))
        {
            return Err(Error::Exists(dir.to_owned()));
        }
        authority.create(&signer, &record)?;
        authority.write_directories(&record, &pairs, &setup.policy.to_string())?;
        Ok(authority)
    }

    /// Writes the CA's own files. The caller holds the lock.
    pub(crate) fn create(&self, signer: &Signer, record: &Record) -> Result<(), Error> {
        let staging = self.dir.join(STAGING_DIRECTORY);
        let _ = fs::remove_dir_all(&staging);
        files::create_child(&staging, 0o700)?;
        signer.save_key(&staging)?;
        record.save(&staging)?;
        fs::rename(&staging, self.ca_dir()).map_err(Error::io("rename", &staging))
    }

    /// Opens the CA in `dir`.
    ///
    /// # Errors
    /// [`Error::Missing`] if there is none.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let authority = Self { dir: dir.to_owned() };
        let record = authority.ca_dir().join(record::FILE);
        match record.try_exists() {
            Ok(true) => Ok(authority),
            Ok(false) => Err(Error::Missing(dir.to_owned())),
            Err(cause) => Err(Error::io("read", &record)(cause)),
        }
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// The TLS directory of the holder `name`.
    #[must_use]
    pub fn directory(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Creates the TLS directory of a new name, or of a revoked one. A process also gets the hosts
    /// of [`Setup`], and the policy that the directory [`BALANCER`] has now.
    ///
    /// # Errors
    /// The name is invalid or taken, or the CA's files fail.
    pub fn issue(
        &self,
        role: Role,
        name: &str,
        hosts: &[String],
        validity: Validity,
    ) -> Result<Certificate, Error> {
        self.issue_to(role, None, name, hosts, validity)
    }

    /// Like [`issue`](Self::issue), for a client that is restricted to `project`.
    ///
    /// # Errors
    /// The name is invalid or taken, or the CA's files fail.
    pub fn issue_in_project(
        &self,
        project: Project,
        name: &str,
        validity: Validity,
    ) -> Result<Certificate, Error> {
        self.issue_to(Role::Client, Some(project), name, &[], validity)
    }

    fn issue_to(
        &self,
        role: Role,
        project: Option<Project>,
        name: &str,
        hosts: &[String],
        validity: Validity,
    ) -> Result<Certificate, Error> {
        let (_lock, mut record) = self.lock()?;
        // The services of a machine would not find a directory with this name.
        if let Some(machine) = record.find(name).ok().and_then(|at| record.holders[at].machine()) {
            return Err(Error::Refused(format!(
                "the name {name:?} belongs to the machine {machine}: join there with the token of \
                 `nbdctl invite machine {machine} --replace`"
            )));
        }
        let index = admit(&mut record, role, project, name, hosts)?;
        self.check_is_here(&record, &record.holders[index])?;
        let pair = new_pair(&self.signer_for(&record, role)?, &mut record, index, validity)?;
        if record.shared.is_some() {
            AccessRecord(record.clone()).pruned().check_room_for_new()?;
        }
        record.save(&self.ca_dir())?;
        self.write_directories(&record, &[pair], &self.current_policy())?;
        Ok(self.describe_newest(&record.holders[index]))
    }

    /// Adds the hosts of a new machine to the certificates [`BALANCER`] and [`CONTROL`]. Returns
    /// those that have changed. A directory that the operator has moved away stays as it is.
    ///
    /// # Errors
    /// A host is invalid, or the CA's files fail.
    pub fn add_machine(&self, hosts: &[String]) -> Result<Vec<Certificate>, Error> {
        let (_lock, mut record) = self.lock()?;
        let (signer, mut pairs) = (self.signer(&record)?, Vec::new());
        for name in [BALANCER, CONTROL] {
            let is_here = |at: &usize| self.is_here(&record, &record.holders[*at]);
            let Some(index) = record.find(name).ok().filter(is_here) else { continue };
            let holder = &mut record.holders[index];
            if holder.is_revoked() || !self.directory(name).exists() {
                continue;
            }
            let known = holder.hosts.len();
            holder.add_hosts(hosts)?;
            if holder.hosts.len() > known {
                let validity = Validity::starting(now(), holder.lifetime());
                pairs.push(new_pair(&signer, &mut record, index, validity)?);
            }
        }
        self.deliver(&record, &pairs)
    }

    /// Gives new keys and certificates to `names`, or to all names that are not revoked if `names`
    /// is empty. Processes get `more_hosts` in addition. Without `validity`, each name keeps its
    /// lifetime. The earlier certificates stay valid.
    ///
    /// During a change of the CA, the next CA signs from this call on. With a shared record, only
    /// the directories of this machine are renewed, and the cluster decides which CA signs.
    ///
    /// # Errors
    /// A name is unknown or revoked, or the CA's files fail.
    pub fn renew(
        &self,
        names: &[&str],
        more_hosts: &[String],
        validity: Option<Validity>,
    ) -> Result<Vec<Certificate>, Error> {
        let (_lock, mut record) = self.lock()?;
        for name in names {
            let holder = &record.holders[record.find(name)?];
            if holder.is_revoked() {
                return Err(Error::Revoked((*name).to_owned()));
            }
            self.check_is_here(&record, holder)?;
        }
        if let Some(newest) = record.cas.last().filter(|_| record.shared.is_none()) {
            record.signer.clone_from(&newest.id);
        }
        let mut pairs = Vec::new();
        for index in 0..record.holders.len() {
            let holder = &record.holders[index];
            let is_meant = names.contains(&&*holder.name)
                || (names.is_empty() && self.is_here(&record, holder));
            if holder.is_revoked() || !is_meant {
                continue;
            }
            let signer = self.signer_for(&record, holder.role)?;
            let holder = &mut record.holders[index];
            holder.add_hosts(more_hosts)?;
            let validity = validity.unwrap_or_else(|| Validity::starting(now(), holder.lifetime()));
            pairs.push(new_pair(&signer, &mut record, index, validity)?);
        }
        // A machine must be able to renew, whatever the clients have left of the record.
        let is_of_client = |pair: &Pair| record.holders[pair.holder].machine().is_none();
        if record.shared.is_some() && !names.is_empty() && pairs.iter().any(is_of_client) {
            AccessRecord(record.clone()).pruned().check_room(SHARED_CLIENT_BYTES_MAX)?;
        }
        self.deliver(&record, &pairs)
    }

    /// Records new certificates, and then writes them to their directories.
    pub(crate) fn deliver(
        &self,
        record: &Record,
        pairs: &[Pair],
    ) -> Result<Vec<Certificate>, Error> {
        record.save(&self.ca_dir())?;
        self.write_directories(record, pairs, &self.current_policy())?;
        Ok(pairs.iter().map(|pair| self.describe_newest(&record.holders[pair.holder])).collect())
    }

    /// Revokes all certificates of a name, or the one with a serial number, and returns them. Every
    /// TLS directory gets the new revocation list. A repeated call only writes the list again.
    ///
    /// # Errors
    /// The name or number is unknown, or the CA's files fail.
    pub fn revoke(&self, name_or_serial: &str) -> Result<Vec<Certificate>, Error> {
        let (_lock, mut record) = self.lock_unshared()?;
        let (index, positions) = record.select(name_or_serial)?;
        for issued in &mut record.holders[index].certificates[positions.clone()] {
            issued.revoked_at.get_or_insert_with(now);
        }
        self.save_and_publish(&mut record)?;
        let holder = &record.holders[index];
        Ok(positions.map(|position| self.describe(holder, position)).collect())
    }

    /// All certificates that were ever issued. Those of one name are adjacent, oldest first.
    ///
    /// # Errors
    /// The CA's record cannot be read.
    pub fn list(&self) -> Result<Vec<Certificate>, Error> {
        let (_lock, record) = self.lock()?;
        let mut all = Vec::new();
        for holder in &record.holders {
            let directory = if self.is_here(&record, holder) {
                self.directory_of(holder)
            } else {
                PathBuf::new()
            };
            let describe =
                |at| Certificate { directory: directory.clone(), ..self.describe(holder, at) };
            all.extend((0..holder.certificates.len()).map(describe));
        }
        Ok(all)
    }

    /// The CA, or the old and the next one during a change.
    ///
    /// # Errors
    /// The CA's record cannot be read.
    pub fn issuers(&self) -> Result<Vec<Issuer>, Error> {
        let (_lock, record) = self.lock()?;
        let describe = |ca: &record::Ca| Issuer {
            id: ca.id.clone(),
            expires_at: ca.not_after,
            signs: ca.id == record.signer,
        };
        Ok(record.cas.iter().map(describe).collect())
    }

    /// Starts a change of the CA: every TLS directory trusts a second CA. The old CA still signs
    /// until [`renew`](Self::renew), because processes do not know the next one before the
    /// operator has copied the directories.
    ///
    /// # Errors
    /// A change is in progress, or the CA's files fail.
    pub fn add_next(&self) -> Result<(), Error> {
        let (_lock, mut record) = self.lock_unshared()?;
        if record.cas.len() > 1 {
            return Err(Error::ChangeInProgress);
        }
        let next = Signer::generate()?;
        next.save_key(&self.ca_dir())?;
        record.cas.push(next.ca);
        self.save_and_publish(&mut record)
    }

    /// Completes a change of the CA: no TLS directory trusts the old CA, and its key is deleted.
    ///
    /// # Errors
    /// No change is in progress, a name that is not revoked still lacks a certificate of the next
    /// CA, or the CA's files fail.
    pub fn retire_old(&self) -> Result<(), Error> {
        let (_lock, mut record) = self.lock_unshared()?;
        if record.cas.len() < 2 {
            return Err(Error::NoChange);
        }
        let old = record.cas.remove(0);
        let stale = record.holders.iter().filter(|holder| holder.depends_on(&old.id));
        let stale: Vec<_> = stale.map(|holder| holder.name.clone()).collect();
        if !stale.is_empty() {
            return Err(Error::OldCaInUse(stale));
        }
        record.signer.clone_from(&record.cas[0].id);
        self.save_and_publish(&mut record)?;
        let key = signer::key_path(&self.ca_dir(), &old);
        fs::remove_file(&key).map_err(Error::io("delete", &key))
    }

    /// The names and contents of the files in the TLS directory of `name`, with its key.
    ///
    /// # Errors
    /// The name is unknown, or a file cannot be read.
    pub fn read_directory(&self, name: &str) -> Result<Vec<(&'static str, String)>, Error> {
        let (_lock, record) = self.lock()?;
        let holder = &record.holders[record.find(name)?];
        self.check_is_here(&record, holder)?;
        let (role, dir) = (holder.role, self.directory_of(holder));
        let (key, certificate) = files::key_and_certificate(role);
        let all = [CA_CERT, CA_CRL, certificate, key].into_iter();
        let all = all.chain(role.is_process().then_some(POLICY));
        all.map(|file| Ok((file, files::read(&dir.join(file))?))).collect()
    }

    /// Copies the TLS directory of `name` to `target`, and replaces the files there.
    ///
    /// # Errors
    /// The name is unknown, or a file cannot be read or written.
    pub fn install(&self, name: &str, target: &Path) -> Result<(), Error> {
        let texts = self.read_directory(name)?;
        let contents = texts.iter().map(|(file, text)| {
            let is_key = file.ends_with("-key.pem");
            if is_key { Content::secret(file, text) } else { Content::public(file, text) }
        });
        files::create_directory(target, 0o700)?;
        files::replace(target, &contents.collect::<Vec<_>>())
    }

    /// Replaces the policy in the TLS directory of the process `name`.
    ///
    /// # Errors
    /// The name is unknown, or the file cannot be written.
    pub fn set_policy(&self, name: &str, policy: &Policy) -> Result<(), Error> {
        let (_lock, record) = self.lock()?;
        record.find(name)?;
        files::create_directory(&self.directory(name), 0o755)?;
        files::replace(&self.directory(name), &[Content::public(POLICY, &policy.to_string())])
    }

    /// Whether `target` contains the key of a client whose certificate is not from this CA.
    ///
    /// # Errors
    /// The CA's record cannot be read.
    pub fn has_foreign_client(&self, target: &Path) -> Result<bool, Error> {
        let (_lock, record) = self.lock()?;
        let (key, certificate) = files::key_and_certificate(Role::Client);
        let serial = files::read(&target.join(certificate)).ok().and_then(|it| signer::serial(&it));
        let is_own = serial.is_some_and(|serial| record.find_serial(&serial).is_ok());
        Ok(!is_own && target.join(key).exists())
    }

    pub(crate) fn ca_dir(&self) -> PathBuf {
        self.dir.join(CA_DIRECTORY)
    }

    /// Returns the lock of the directory, and the record that it protects.
    pub(crate) fn lock(&self) -> Result<(File, Record), Error> {
        let lock = files::lock(&self.dir)?;
        Ok((lock, Record::load(&self.ca_dir())?))
    }

    fn lock_unshared(&self) -> Result<(File, Record), Error> {
        Some(self.lock()?).filter(|(_, record)| record.shared.is_none()).ok_or(Error::Shared)
    }

    /// The CA that signs for processes.
    pub(crate) fn signer(&self, record: &Record) -> Result<Signer, Error> {
        self.signer_for(record, Role::Node)
    }

    pub(crate) fn signer_for(&self, record: &Record, role: Role) -> Result<Signer, Error> {
        let ca = record.cas.iter().find(|ca| ca.id == record.signer_of(role));
        let ca = ca.ok_or_else(|| Error::Missing(self.dir.clone()))?;
        let mut signer = Signer::load(&self.ca_dir(), ca)?;
        signer.records_keys = record.shared.is_some();
        Ok(signer)
    }

    /// The operator edits the policy files, so a new process gets a copy of an existing one.
    fn current_policy(&self) -> String {
        files::read(&self.directory(BALANCER).join(POLICY))
            .unwrap_or_else(|_| Policy::default().to_string())
    }

    /// The texts of `ca-cert.pem` and `ca-crl.pem`.
    pub(crate) fn trust(&self, record: &Record) -> Result<Trust, Error> {
        let (mut certificates, mut revocations) = (String::new(), String::new());
        for ca in &record.cas {
            certificates += &ca.certificate;
            // The only machine with the key of a next CA can die. Revocations must go on then.
            let is_idle = record.shared.is_some()
                && ca.id != record.signer_of(Role::Client)
                && record.cas.first() != Some(ca);
            if !is_idle {
                revocations += &Signer::load(&self.ca_dir(), ca)?.revocation_list(record)?;
            }
        }
        Ok(Trust { ca_certificates: certificates, revocation_lists: revocations })
    }

    /// Saves the record, and writes the CA certificates and revocation lists to all directories.
    fn save_and_publish(&self, record: &mut Record) -> Result<(), Error> {
        record.crl_number += 1;
        let trust = self.trust(record)?;
        record.save(&self.ca_dir())?;
        let contents = trust_files(&trust);
        // A directory is absent if the operator has moved it to its holder. One directory that
        // fails must not keep a revocation from the others.
        let present = record.holders.iter().map(|it| self.directory(&it.name));
        let results: Vec<_> =
            present.filter(|dir| dir.exists()).map(|dir| files::replace(&dir, &contents)).collect();
        results.into_iter().collect()
    }

    /// Writes complete TLS directories. An existing `policy.toml` stays.
    fn write_directories(
        &self,
        record: &Record,
        pairs: &[Pair],
        policy: &str,
    ) -> Result<(), Error> {
        let trust = self.trust(record)?;
        for pair in pairs {
            let holder = &record.holders[pair.holder];
            let dir = self.directory_of(holder);
            let (key_file, certificate_file) = files::key_and_certificate(holder.role);
            // With both keys in the file, a process can start after a crash at any step.
            let both = pair.key.clone() + &files::read(&dir.join(key_file)).unwrap_or_default();
            let mut contents = vec![
                Content::secret(key_file, &both),
                Content::public(certificate_file, &pair.certificate),
            ];
            if holder.role.is_process() && !dir.join(POLICY).exists() {
                contents.insert(0, Content::public(POLICY, policy));
            }
            files::create_directory(&dir, 0o755)?;
            // A shared record is only a copy, so the directory may know of more revocations.
            if record.shared.is_some() {
                install_trust(&dir, &trust)?;
            } else {
                contents.splice(..0, trust_files(&trust));
            }
            files::replace(&dir, &contents)?;
            if both != pair.key {
                files::replace(&dir, &[Content::secret(key_file, &pair.key)])?;
            }
        }
        files::sync(&self.dir)
    }

    fn describe_newest(&self, holder: &Holder) -> Certificate {
        self.describe(holder, holder.certificates.len() - 1)
    }

    fn describe(&self, holder: &Holder, position: usize) -> Certificate {
        let issued = &holder.certificates[position];
        Certificate {
            name: holder.name.clone(),
            role: holder.role,
            project: holder.project.clone(),
            serial: issued.serial.clone(),
            hosts: holder.hosts.clone(),
            ca: issued.ca.clone(),
            issued_at: issued.issued_at,
            expires_at: issued.not_after,
            revoked_at: issued.revoked_at,
            superseded: position + 1 < holder.certificates.len(),
            directory: self.directory_of(holder),
        }
    }
}

/// Adds a holder with the cluster's hosts and its own, and returns its position.
fn admit(
    record: &mut Record,
    role: Role,
    project: Option<Project>,
    name: &str,
    hosts: &[String],
) -> Result<usize, Error> {
    let index = record.admit(role, project, name)?;
    record.holders[index].add_hosts(&record.hosts)?;
    record.holders[index].add_hosts(hosts)?;
    Ok(index)
}

pub(crate) fn new_pair(
    signer: &Signer,
    record: &mut Record,
    holder: usize,
    validity: Validity,
) -> Result<Pair, Error> {
    let key = signer::new_key()?;
    let certificate =
        signer.certify(&record.cluster, &mut record.holders[holder], &key, validity)?;
    Ok(Pair { holder, key: key.serialize_pem(), certificate })
}
