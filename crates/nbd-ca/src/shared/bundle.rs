//! A CA and the keys of all pods as one set of files, which a Secret of Kubernetes holds.
//!
//! ```text
//! state.toml  key-ID.pem    as in `tls/ca`, so a control API mounts the Secret as its copy
//! ca-crl.pem                the newest known revocation lists
//! NAME.key  NAME.crt        for each holder
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::time::SystemTime;

use nbd_api::enrolment::{CreateInvitation, InvitationKind, Trust};
use nbd_tls::files::{CA_CERT, CA_CRL};
use rcgen::KeyPair;

use super::{AccessRecord, Shared};
use crate::record::{self, Holder, Record};
use crate::signer::{self, Signer};
use crate::{Authority, Error, Role, Validity, files, names, trust};

/// A CA in memory. The caller must store [`files`](Self::files) before it hands out a directory.
pub struct Bundle {
    files: BTreeMap<String, String>,
    record: Record,
    signer: Signer,
}

impl Bundle {
    /// Creates a CA without holders. Invited clients reach the control APIs at `api`.
    pub fn create(cluster: &str, api: &str) -> Result<Self, Error> {
        names::check_cluster(cluster)?;
        let signer = Signer::generate()?;
        let shared =
            Shared { has_bundle: true, adopted_api: vec![api.to_owned()], ..Shared::default() };
        let record = Record { shared: Some(shared), ..Record::new(cluster, &[], &signer.ca) };
        Self::open(BTreeMap::from([
            (record::FILE.to_owned(), record.text()?),
            (signer::key_name(&signer.ca), signer.key_pem()),
        ]))
    }

    /// Reads the result of [`files`](Self::files).
    pub fn open(mut files: BTreeMap<String, String>) -> Result<Self, Error> {
        let record = Record::parse(text(&files, record::FILE), record::FILE.as_ref())?;
        let ([ca], Some(Shared { has_bundle: true, .. })) = (&record.cas[..], &record.shared)
        else {
            return Err(Error::Refused(
                "nbd-kube has not made this CA: use `tls: true`".to_owned(),
            ));
        };
        let key = signer::key_name(ca);
        let signer = Signer::parse(text(&files, &key), key.as_ref(), ca)?;
        if text(&files, CA_CRL).is_empty() {
            files.insert(CA_CRL.to_owned(), signer.revocation_list(&record)?);
        }
        Ok(Self { files, record, signer })
    }

    #[must_use]
    pub fn ca_id(&self) -> &str {
        &self.signer.ca.id
    }

    #[must_use]
    pub const fn files(&self) -> &BTreeMap<String, String> {
        &self.files
    }

    /// Gives `name` a new key and certificate, unless its present ones are good for `hosts` and for
    /// another third of their lifetime. Returns whether it has.
    pub fn provide(
        &mut self,
        role: Role,
        name: &str,
        hosts: &[String],
        validity: Validity,
    ) -> Result<bool, Error> {
        let mut record = self.record.clone();
        // The directories of a machine do not exist here, so their names are not reserved.
        let shared = record.shared.take();
        let known = record.find(name).ok().filter(|index| record.holders[*index].role == role);
        let index = known.map_or_else(|| record.admit(role, None, name), Ok)?;
        record.shared = shared;
        // Hosts are only added, so two instances with different flags come to rest.
        record.holders[index].add_hosts(hosts)?;
        if record == self.record && self.is_fresh(name) {
            return Ok(false);
        }
        let key = signer::new_key()?;
        let certificate =
            self.signer.certify(&record.cluster, &mut record.holders[index], &key, validity)?;
        self.files.extend([
            (record::FILE.to_owned(), record.text()?),
            (key_file(name), key.serialize_pem()),
            (certificate_file(name), certificate),
        ]);
        self.record = record;
        Ok(true)
    }

    /// Drops the key of `name` if its TLS directory has a later certificate. The bundle then comes
    /// from a backup, and this key may have been revoked since.
    pub fn drop_replaced_key(
        &mut self,
        role: Role,
        name: &str,
        directory: &BTreeMap<String, String>,
    ) {
        let parse = nbd_tls::Certificate::from_pem;
        let delivered = parse(text(directory, files::key_and_certificate(role).1));
        let delivered = delivered.filter(|it| it.not_before <= SystemTime::now());
        let own = parse(text(&self.files, &certificate_file(name)));
        // The starts cannot be compared, because releases differ in how early they set them.
        if delivered.map(|it| it.not_after) > own.map(|it| it.not_after) {
            self.files.remove(&key_file(name));
        }
    }

    /// Takes the cluster's revocation lists, and drops no revocation.
    pub fn learn(&mut self, cluster: &Trust) -> Result<(), Error> {
        let present = Trust {
            ca_certificates: self.signer.ca.certificate.clone(),
            revocation_lists: text(&self.files, CA_CRL).to_owned(),
        };
        if cluster.ca_certificates != present.ca_certificates {
            return Err(Error::Refused(
                "the cluster still has another CA: if this lasts, see the log of nbd-control"
                    .to_owned(),
            ));
        }
        let next = trust::updated(&present, cluster, CA_CRL.as_ref())?;
        self.files.insert(CA_CRL.to_owned(), next.revocation_lists);
        Ok(())
    }

    /// The names and contents of the files in the TLS directory of `name`, without a policy.
    pub fn directory(&self, name: &str) -> Result<[(&'static str, &str); 4], Error> {
        let role = self.record.holders[self.record.find(name)?].role;
        let (key, certificate) = files::key_and_certificate(role);
        Ok([
            (CA_CERT, self.signer.ca.certificate.as_str()),
            (CA_CRL, text(&self.files, CA_CRL)),
            (key, text(&self.files, &key_file(name))),
            (certificate, text(&self.files, &certificate_file(name))),
        ])
    }

    fn is_fresh(&self, name: &str) -> bool {
        let pem = text(&self.files, &certificate_file(name));
        let key = KeyPair::from_pem(text(&self.files, &key_file(name)));
        // A certificate from a wrong clock may not have begun yet.
        let is_young = |it: nbd_tls::Certificate| {
            (it.not_before..it.not_after - it.lifetime() / 3).contains(&SystemTime::now())
        };
        key.is_ok_and(|key| signer::certifies(pem, &key))
            && nbd_tls::Certificate::from_pem(pem).is_some_and(is_young)
    }
}

impl fmt::Debug for Bundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bundle").field("ca", &self.ca_id()).finish_non_exhaustive()
    }
}

impl AccessRecord {
    /// Whether the certificates of all processes come from a [`Bundle`].
    #[must_use]
    pub fn has_bundle(&self) -> bool {
        self.shared().has_bundle
    }

    /// Changes to the CA of the bundle in `ca`, after the disks have outlasted all Secrets. Tokens
    /// and revocations stay.
    ///
    /// # Errors
    /// `tls` does not use that CA, so the bundle may be the backup of another cluster.
    pub fn follow_bundle(&mut self, ca: &Authority, tls: &nbd_tls::Tls) -> Result<(), Error> {
        let is_in_use =
            |it: &Self| it.has_bundle() && tls.has_only_cas(&it.ca_certificates().concat());
        let Some(Self(copy)) = ca.shared_copy()?.filter(is_in_use) else {
            return Err(Error::Refused(
                "the pods do not use the CA in the Secret cinderblock-ca: see the log of nbd-kube"
                    .to_owned(),
            ));
        };
        if self.has_bundle() && self.0.cas != copy.cas {
            (self.0.cas, self.0.signer) = (copy.cas.clone(), copy.signer.clone());
            self.0.crl_number += 1;
        }
        self.merge(&copy)
    }

    pub(super) fn is_from_bundle(&self, holder: &Holder) -> bool {
        self.has_bundle() && holder.enrolment.is_none()
    }

    /// The newest certificate of a pod cannot be revoked, so a stolen key must not get it.
    pub(super) fn check_renews_itself(&self, holder: &Holder) -> Result<(), Error> {
        if self.is_from_bundle(holder) {
            return Err(Error::NotRenewable {
                name: holder.name.clone(),
                reason: "nbd-kube renews it",
            });
        }
        Ok(())
    }

    /// A join must not take the name of a pod, or that of a later node.
    pub(super) fn check_invitable(&self, wish: &CreateInvitation) -> Result<(), Error> {
        if !self.has_bundle() {
            return Ok(());
        }
        if wish.kind == InvitationKind::Machine {
            return Err(Error::Refused(
                "this cluster runs in Kubernetes: add the node to `cluster.nodes` in the chart's \
                 values"
                    .to_owned(),
            ));
        }
        let name = wish.name.as_deref().unwrap_or_default();
        let is_node = name.strip_prefix("nbd-").is_some_and(|it| it.parse::<u64>().is_ok());
        if is_node || self.0.holders.iter().any(|it| it.name == name && self.is_from_bundle(it)) {
            return Err(Error::Refused(format!(
                "the chart's pods need the name {name:?}: choose another one"
            )));
        }
        Ok(())
    }
}

pub(super) fn key_file(name: &str) -> String {
    format!("{name}.key")
}

fn certificate_file(name: &str) -> String {
    format!("{name}.crt")
}

fn text<'a>(files: &'a BTreeMap<String, String>, name: &str) -> &'a str {
    files.get(name).map_or("", String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::DAY;
    use crate::validity::now;

    const NODE: &str = "nbd-1";

    fn bundle_aged(days: i32) -> Bundle {
        let mut bundle = Bundle::create("prod", "api:1").unwrap();
        let validity = Validity::starting(now() - DAY * days, DAY * 400);
        bundle.provide(Role::Node, NODE, &[], validity).unwrap();
        Bundle::open(bundle.files).unwrap()
    }

    fn provide(bundle: &mut Bundle) -> bool {
        bundle.provide(Role::Node, NODE, &[], Validity::default()).unwrap()
    }

    fn certificate(bundle: &Bundle) -> nbd_tls::Certificate {
        nbd_tls::Certificate::from_pem(&bundle.files[&certificate_file(NODE)]).unwrap()
    }

    #[test]
    fn a_certificate_is_renewed_once_and_before_health_warns() {
        for (days, is_due) in [(0, false), (253, false), (254, true), (900, true), (-41, true)] {
            let mut bundle = bundle_aged(days);
            assert_eq!([provide(&mut bundle), provide(&mut bundle)], [is_due, false], "{days}");
        }
    }

    #[test]
    fn renewals_outlast_a_revoked_key_but_revive_no_removed_node() {
        let mut bundle = bundle_aged(0);
        let (mut cluster, stolen) = (AccessRecord(bundle.record.clone()), certificate(&bundle));
        let mut new_key_works = |cluster: &mut AccessRecord| {
            bundle.files.remove(&key_file(NODE));
            assert!(provide(&mut bundle));
            cluster.merge(&bundle.record).unwrap();
            !cluster.is_revoked(&certificate(&bundle).identity.serial)
        };
        assert!(cluster.check_renewal(&stolen).is_err());
        assert!(cluster.revoke(&stolen.identity.serial).is_err());
        assert!(new_key_works(&mut cluster));
        cluster.revoke(&stolen.identity.serial).unwrap();
        assert!(new_key_works(&mut cluster));
        cluster.note_removals([(NODE, 1, true)].into_iter());
        assert!(!new_key_works(&mut cluster));
    }

    #[test]
    fn a_backup_of_any_age_issues_valid_certificates() {
        for mut bundle in [bundle_aged(900), Bundle::create("prod", "api:1").unwrap()] {
            let mut backup = Bundle::open(bundle.files.clone()).unwrap();
            assert!(provide(&mut bundle));
            let mut cluster = AccessRecord(bundle.record);
            cluster.prune();
            assert!(provide(&mut backup));
            cluster.merge(&backup.record).unwrap();
            assert!(!cluster.is_revoked(&certificate(&backup).identity.serial));
        }
    }

    #[test]
    fn a_backup_brings_no_replaced_key_back() {
        let mut bundle = bundle_aged(9);
        let mut backup = Bundle::open(bundle.files.clone()).unwrap();
        bundle.files.remove(&key_file(NODE));
        assert!(provide(&mut bundle));
        let directory = bundle.directory(NODE).unwrap();
        let directory =
            BTreeMap::from(directory.map(|(file, pem)| (file.to_owned(), pem.to_owned())));
        for is_due in [true, false] {
            backup.drop_replaced_key(Role::Node, NODE, &directory);
            assert_eq!(provide(&mut backup), is_due);
        }
    }

    #[test]
    fn only_a_ca_that_the_pods_use_replaces_a_lost_one() {
        let (old, new, dir) = (bundle_aged(0), bundle_aged(0), tempfile::tempdir().unwrap());
        std::fs::create_dir(dir.path().join("ca")).unwrap();
        new.record.save(&dir.path().join("ca")).unwrap();
        let ca = Authority::open(dir.path()).unwrap();
        let [old_tls, new_tls] = [&old, &new].map(|it| {
            let trusted = nbd_tls::Certificate::from_pem(&it.signer.ca.certificate).unwrap();
            nbd_tls::Tls::pinned(vec![trusted])
        });
        let mut cluster = AccessRecord(old.record);
        cluster.revoke_name(NODE);
        assert!(cluster.follow_bundle(&ca, &old_tls).is_err());
        cluster.follow_bundle(&ca, &new_tls).unwrap();
        assert_eq!(cluster.0.signer, new.ca_id());
        assert!(cluster.is_revoked(&certificate(&new).identity.serial), "the node was removed");
    }

    #[test]
    fn an_older_or_foreign_list_takes_no_revocation_away() {
        let trust = |bundle: &Bundle, record: &Record| Trust {
            ca_certificates: bundle.signer.ca.certificate.clone(),
            revocation_lists: bundle.signer.revocation_list(record).unwrap(),
        };
        let (mut bundle, other) = (bundle_aged(0), bundle_aged(0));
        let mut cluster = AccessRecord(bundle.record.clone());
        cluster.revoke_name(NODE);
        let (old, new) = (trust(&bundle, &bundle.record), trust(&bundle, &cluster.0));
        bundle.learn(&new).unwrap();
        bundle.learn(&old).unwrap();
        assert!(bundle.learn(&trust(&other, &other.record)).is_err());
        assert_eq!(bundle.directory(NODE).unwrap()[1], (CA_CRL, new.revocation_lists.as_str()));
    }
}
