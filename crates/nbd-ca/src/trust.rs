//! Brings the CAs and revocations of a cluster into a TLS directory.
//!
//! The source can be older than the directory: a stored map, or the map of a recovered shard. So no
//! update takes a revocation away, until the earlier lists outgrow their room.

use std::collections::HashSet;
use std::path::Path;

use nbd_api::enrolment::Trust;
use nbd_planted::{Fault, is_planted};
use nbd_tls::Unstored;
use nbd_tls::files::{CA_CERT, CA_CRL};
use nbd_tls::names::CA_NAME;
use nbd_tls::pem::blocks;

use crate::files::{self, Content};
use crate::limits::EARLIER_LISTS_BYTES_MAX;
use crate::{Authority, CONTROL, Error};

/// One revocation list.
struct List {
    pem: String,
    /// `None` for a CA that the operator has added.
    number: Option<u64>,
    serials: HashSet<Vec<u8>>,
}

/// Updates `ca-cert.pem` and `ca-crl.pem`, and returns whether they have changed. The CAs and lists
/// that an operator has added stay.
///
/// # Errors
/// The directory belongs to another CA, or is not writable.
pub fn install_trust(dir: &Path, trust: &Trust) -> Result<bool, Error> {
    let _lock = files::lock(dir)?;
    let read = |name| files::read(&dir.join(name)).unwrap_or_default();
    let present = Trust { ca_certificates: read(CA_CERT), revocation_lists: read(CA_CRL) };
    let next = updated(&present, trust, dir)?;
    if next == present {
        return Ok(false);
    }
    files::replace(dir, &trust_files(&next)).map(|()| true)
}

/// What a process must keep in memory after [`install_trust`] has failed.
///
/// A list's number also confirms the CAs, and a restart would lose those in memory. So the number
/// stays back until new CAs are stored, and a change of the CA waits.
#[must_use]
pub fn missing_trust(dir: &Path, trust: &Trust) -> Unstored {
    let Ok(ca_certificates) = files::read(&dir.join(CA_CERT)) else { return Unstored::Nothing };
    let revocation_lists = files::read(&dir.join(CA_CRL)).unwrap_or_default();
    let present = Trust { ca_certificates, revocation_lists };
    let cas = |trust: &Trust| -> HashSet<String> {
        blocks(&trust.ca_certificates).unwrap_or_default().into_iter().collect()
    };
    match updated(&present, trust, dir) {
        Ok(next) if cas(&next) == cas(&present) => Unstored::Lists(trust.revocation_lists.clone()),
        Ok(next) => Unstored::Cas(next.ca_certificates),
        Err(_) => Unstored::Nothing,
    }
}

impl Authority {
    /// Adds the lists that the control API's directory has kept, for a machine that joins.
    pub(crate) fn with_earlier_lists(&self, trust: Trust) -> Trust {
        let dir = self.directory(CONTROL);
        let revocation_lists = files::read(&dir.join(CA_CRL)).unwrap_or_default();
        let present = Trust { revocation_lists, ..trust.clone() };
        updated(&present, &trust, &dir).unwrap_or(trust)
    }
}

/// What replaces the files `present` in `dir`.
pub(crate) fn updated(present: &Trust, trust: &Trust, dir: &Path) -> Result<Trust, Error> {
    let (old, new) = (lists(present), lists(trust));
    let highest = |lists: &[List]| lists.iter().filter_map(|list| list.number).max();
    let keeps_revocations = !is_planted(Fault::RevocationForgotten);
    if keeps_revocations && highest(&new) < highest(&old) && new.iter().all(|it| it.is_in(&old)) {
        return Ok(present.clone());
    }
    let is_builtin = |pem: &String| {
        nbd_tls::Certificate::from_pem(pem).is_some_and(|ca| ca.identity.name.starts_with(CA_NAME))
    };
    let [old_cas, new_cas] =
        [present, trust].map(|it| blocks(&it.ca_certificates).unwrap_or_default());
    if !old_cas.is_empty() && !old_cas.iter().any(|ca| new_cas.contains(ca)) {
        return Err(Error::Refused(format!(
            "{} trusts no CA of the cluster: join again with `nbdctl invite --replace`",
            dir.display()
        )));
    }
    // Any other CA would count as the operator's own, and outlast each rotation.
    if !new_cas.iter().all(is_builtin) {
        return Err(Error::Refused(
            "the cluster lists a foreign CA: run `nbdctl ca rotate`".to_owned(),
        ));
    }
    let mut next = trust.clone();
    next.ca_certificates.extend(old_cas.into_iter().filter(|ca| !is_builtin(ca)));
    // The newest lists come first in the file.
    let mut bytes = 0;
    for list in old.into_iter().filter(|list| keeps_revocations && !list.is_in(&new)) {
        bytes += list.number.map_or(0, |_| list.pem.len());
        if list.number.is_none() || bytes <= EARLIER_LISTS_BYTES_MAX {
            next.revocation_lists += &list.pem;
        }
    }
    Ok(next)
}

/// The CAs come first, because a list's number confirms both files.
pub(crate) fn trust_files(trust: &Trust) -> [Content<'_>; 2] {
    [
        Content::public(CA_CERT, &trust.ca_certificates),
        Content::public(CA_CRL, &trust.revocation_lists),
    ]
}

fn lists(trust: &Trust) -> Vec<List> {
    let all = blocks(&trust.revocation_lists).unwrap_or_default();
    all.into_iter().filter_map(List::parse).collect()
}

impl List {
    fn parse(pem: String) -> Option<Self> {
        let (_, block) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).ok()?;
        let (_, list) = x509_parser::parse_x509_crl(&block.contents).ok()?;
        let number = list.crl_number().filter(|_| list.issuer().to_string().contains(CA_NAME));
        let serials = list.iter_revoked_certificates().map(|it| it.raw_serial().to_vec()).collect();
        Some(Self { pem, number: number.and_then(|it| it.try_into().ok()), serials })
    }

    fn is_in(&self, others: &[Self]) -> bool {
        self.serials.iter().all(|serial| others.iter().any(|it| it.serials.contains(serial)))
    }
}
