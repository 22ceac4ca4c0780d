//! The files of a TLS directory. qemu, libnbd and nbdkit use the same names.

use std::collections::HashSet;
use std::fs::File;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};
use x509_parser::public_key::PublicKey;

use crate::identity::{CertificateId, serial_text};
use crate::limits::FILE_BYTES_MAX;
use crate::verified::VerifiedCertificates;
use crate::verify::provider;
use crate::{Certificate, Policy, pem};

/// The certificate of the cluster CA; two certificates while the CA changes.
pub const CA_CERT: &str = "ca-cert.pem";
/// The revocation list of each CA. Optional.
pub const CA_CRL: &str = "ca-crl.pem";
/// The certificate of a process, for incoming and outgoing connections.
pub const SERVER_CERT: &str = "server-cert.pem";
/// The key of [`SERVER_CERT`]. Of several keys, the one that matches counts. A renewal can thus
/// add its key first, and the directory is usable after a crash at any step.
pub const SERVER_KEY: &str = "server-key.pem";
/// The certificate of a client.
pub const CLIENT_CERT: &str = "client-cert.pem";
/// The key of [`CLIENT_CERT`].
pub const CLIENT_KEY: &str = "client-key.pem";
/// A public certificate for browsers. Optional.
pub const HTTP_CERT: &str = "http-cert.pem";
/// The key of [`HTTP_CERT`].
pub const HTTP_KEY: &str = "http-key.pem";
/// The TLS policy. Optional.
pub const POLICY: &str = "policy.toml";

/// A file of a TLS directory cannot be used. The text never quotes a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot use {}: {reason}", path.display())]
pub struct LoadError {
    pub path: PathBuf,
    pub reason: String,
}

/// Who uses a TLS directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    Process,
    Client,
}

/// The content of a TLS directory at one time.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Files {
    pub(crate) ca: Content,
    pub(crate) crl: Content,
    pub(crate) cert: Content,
    key: Content,
    pub(crate) http_cert: Content,
    http_key: Content,
    pub(crate) policy: Content,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Content {
    path: PathBuf,
    /// `Ok(None)` if the file does not exist.
    text: Result<Option<String>, String>,
}

/// The certificates in `ca-cert.pem`.
#[derive(Debug, Clone)]
pub(crate) struct Authorities {
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) certificates: Vec<Certificate>,
    /// The certificates of peers that `roots` have vouched for.
    pub(crate) verified: Arc<VerifiedCertificates>,
}

/// A certificate with its key.
#[derive(Debug, Clone)]
pub(crate) struct Credentials {
    pub(crate) certified: Arc<CertifiedKey>,
    pub(crate) certificate: Certificate,
    /// The other certificates of the file, which lead to a CA.
    pub(crate) intermediates: Vec<Certificate>,
}

impl Files {
    /// Reads all files. This blocks.
    pub(crate) fn read(dir: &Path, owner: Owner) -> Self {
        let read = |name| Content::read(dir.join(name));
        // An operator may give a tool the directory of a process.
        let as_client = owner == Owner::Client
            && (dir.join(CLIENT_CERT).exists() || !dir.join(SERVER_CERT).exists());
        let of_process = |name| match owner {
            Owner::Process => read(name),
            Owner::Client => Content { path: dir.join(name), text: Ok(None) },
        };
        Self {
            ca: read(CA_CERT),
            crl: read(CA_CRL),
            cert: read(if as_client { CLIENT_CERT } else { SERVER_CERT }),
            key: read(if as_client { CLIENT_KEY } else { SERVER_KEY }),
            http_cert: of_process(HTTP_CERT),
            http_key: of_process(HTTP_KEY),
            policy: of_process(POLICY),
        }
    }

    pub(crate) fn authorities(&self) -> Result<Authorities, LoadError> {
        let (mut roots, mut certificates) = (RootCertStore::empty(), Vec::new());
        for der in self.ca.pem::<CertificateDer<'static>>("certificate")? {
            certificates.push(self.ca.certificate(&der)?);
            roots.add(der).map_err(|error| self.ca.error(error.to_string()))?;
        }
        Ok(Authorities { roots: Arc::new(roots), certificates, verified: Arc::default() })
    }

    pub(crate) fn credentials(&self) -> Result<Credentials, LoadError> {
        credentials(&self.cert, &self.key)
    }

    pub(crate) fn http_credentials(&self) -> Result<Option<Credentials>, LoadError> {
        if self.http_cert.is_missing() && self.http_key.is_missing() {
            return Ok(None);
        }
        credentials(&self.http_cert, &self.http_key).map(Some)
    }

    /// Treats `lists` as a part of `ca-crl.pem`. An unreadable file stays an error.
    pub(crate) fn add_revocations(&mut self, lists: &str) {
        if let Ok(text) = &mut self.crl.text
            && !lists.is_empty()
        {
            text.get_or_insert_default().extend(["\n", lists]);
        }
    }

    pub(crate) fn replace_cas(&mut self, certificates: &str) {
        self.ca.text = Ok(Some(certificates.to_owned()));
    }

    /// The lists are as trustworthy as `ca-cert.pem` beside them, so signatures are not checked.
    /// Also returns the highest number of a list, which a CA raises with each change.
    pub(crate) fn revoked(&self) -> Result<(HashSet<CertificateId>, u64), LoadError> {
        let (mut revoked, mut number) = (HashSet::new(), 0);
        // OpenSSL also takes lists from the file of the CAs. `authorities` reports its defects.
        let mut lists: Vec<CertificateRevocationListDer<'static>> =
            self.ca.pem("revocation list").unwrap_or_default();
        if !self.crl.is_missing() {
            lists.extend(self.crl.pem::<CertificateRevocationListDer<'static>>("revocation list")?);
        }
        for der in lists {
            let (_, list) = CertificateRevocationList::from_der(&der)
                .map_err(|_| self.crl.error("a revocation list is damaged; copy the file again"))?;
            number =
                number.max(list.crl_number().and_then(|it| u64::try_from(it).ok()).unwrap_or(0));
            revoked.extend(listed(&list));
        }
        Ok((revoked, number))
    }

    /// Changes whenever the result of [`Self::revoked`] may.
    pub(crate) fn revocations_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (&self.ca.text, &self.crl.text).hash(&mut hasher);
        hasher.finish()
    }

    /// Returns `None` if the file is missing or empty.
    pub(crate) fn policy(&self) -> Result<Option<Policy>, LoadError> {
        if self.policy.is_missing() || self.policy.text()?.trim().is_empty() {
            return Ok(None);
        }
        Policy::parse(self.policy.text()?).map(Some).map_err(|reason| self.policy.error(reason))
    }
}

impl Content {
    fn read(path: PathBuf) -> Self {
        let text = match read_text(&path) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.to_string()),
        };
        Self { path, text }
    }

    pub(crate) fn is_missing(&self) -> bool {
        self.text == Ok(None)
    }

    pub(crate) fn error(&self, reason: impl Into<String>) -> LoadError {
        LoadError { path: self.path.clone(), reason: reason.into() }
    }

    fn text(&self) -> Result<&str, LoadError> {
        match &self.text {
            Ok(Some(text)) => Ok(text.trim_start_matches('\u{feff}')),
            Ok(None) => {
                Err(self.error("the file does not exist; `nbdctl ca` creates TLS directories"))
            }
            Err(reason) => Err(self.error(reason)),
        }
    }

    /// All objects of one kind, and at least one.
    fn pem<T: PemObject>(&self, what: &str) -> Result<Vec<T>, LoadError> {
        let found = pem::objects(self.text()?).map_err(|error| self.error(error.to_string()))?;
        if found.is_empty() {
            return Err(self.error(format!("the file holds no {what} in PEM format")));
        }
        Ok(found)
    }

    fn certificate(&self, der: &[u8]) -> Result<Certificate, LoadError> {
        Certificate::from_der(der)
            .ok_or_else(|| self.error("a certificate is damaged; copy the file again"))
    }
}

/// The certificates that the usable lists in the PEM text `lists` revoke.
pub(crate) fn revoked_by(lists: &str) -> HashSet<CertificateId> {
    let lists = pem::objects::<CertificateRevocationListDer<'static>>(lists).unwrap_or_default();
    let parsed = lists.iter().filter_map(|der| CertificateRevocationList::from_der(der).ok());
    parsed.flat_map(|(_, list)| listed(&list)).collect()
}

fn listed(list: &CertificateRevocationList<'_>) -> Vec<CertificateId> {
    let issuer = list.issuer().as_raw();
    let serials = list.iter_revoked_certificates().map(|entry| entry.raw_serial());
    serials.map(|serial| (issuer.to_vec(), serial_text(serial))).collect()
}

fn read_text(path: &Path) -> io::Result<String> {
    // Opening a named pipe would block for ever.
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    if File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("the file is larger than {FILE_BYTES_MAX} bytes")));
    }
    String::from_utf8(bytes).map_err(|error| io::Error::other(explain_binary(error.as_bytes())))
}

/// Names the form of a file, and its conversion. qemu and libnbd share these files, and need PEM.
fn explain_binary(bytes: &[u8]) -> String {
    let (form, command) = match bytes {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => ("UTF-16 text", "iconv -f UTF-16 -t UTF-8 FILE"),
        // A sequence that begins with the version 3.
        [0x30, 0x82, _, _, 2, 1, 3, ..] | [0x30, 0x80, 2, 1, 3, ..] => {
            ("a PKCS #12 archive", "openssl pkcs12 -nodes -in FILE")
        }
        _ if Certificate::from_der(bytes).is_some() => {
            ("a certificate in DER form", "openssl x509 -inform DER -in FILE")
        }
        _ if CertificateRevocationList::from_der(bytes).is_ok() => {
            ("a revocation list in DER form", "openssl crl -inform DER -in FILE")
        }
        _ if PrivateKeyDer::try_from(bytes).is_ok() => {
            ("a key in DER form", "openssl pkey -inform DER -in FILE")
        }
        _ => return "the file is not UTF-8 text".to_owned(),
    };
    format!("the file is {form}; replace it with the output of `{command}`")
}

/// Explains a key that does not load. Its certificate tells whether the kind of key is the cause.
fn explain_key(certificate: &[u8]) -> String {
    let unsupported = X509Certificate::from_der(certificate).ok().and_then(|(_, parsed)| {
        let key = parsed.public_key();
        if let Ok(PublicKey::RSA(rsa)) = key.parsed() {
            let bits = rsa.key_size();
            return (!(2048..=4096).contains(&bits)).then(|| format!("RSA with {bits} bits"));
        }
        let curve = key.algorithm.parameters.as_ref().and_then(|it| it.as_oid().ok());
        match curve.as_ref().unwrap_or(&key.algorithm.algorithm).to_id_string().as_str() {
            // P-256, P-384 and Ed25519.
            "1.2.840.10045.3.1.7" | "1.3.132.0.34" | "1.3.101.112" => None,
            "1.3.132.0.35" => Some("the curve P-521".to_owned()),
            other => Some(format!("the curve or algorithm {other}")),
        }
    });
    match unsupported {
        Some(kind) => format!(
            "the key uses {kind}, which is not supported; get a certificate for a new key from \
             `openssl ecparam -genkey -name prime256v1`"
        ),
        None => "the key is damaged, or is not an ECDSA, Ed25519 or RSA key".to_owned(),
    }
}

fn credentials(cert: &Content, key: &Content) -> Result<Credentials, LoadError> {
    let chain = cert.pem::<CertificateDer<'static>>("certificate")?;
    let certificate = cert.certificate(&chain[0])?;
    let intermediates = chain[1..].iter().map(|der| cert.certificate(der));
    let intermediates = intermediates.collect::<Result<_, _>>()?;
    let keys = key.pem::<PrivateKeyDer<'static>>("private key");
    if keys.is_err() && pem::has_passphrase(key.text()?) {
        return Err(key.error("the key has a passphrase; remove it with `openssl pkey`"));
    }
    let mut error = key.error(explain_key(&chain[0]));
    for der in keys? {
        let Ok(signer) = provider().key_provider.load_private_key(der) else { continue };
        let from = |first: usize| CertifiedKey::new(chain[first..].to_vec(), Arc::clone(&signer));
        error = match (0..chain.len()).find(|first| from(*first).keys_match().is_ok()) {
            Some(0) => {
                return Ok(Credentials {
                    certified: Arc::new(from(0)),
                    certificate,
                    intermediates,
                });
            }
            Some(_) => cert.error("the own certificate must come first, and then its issuers"),
            None => {
                let cert = cert.path.display();
                key.error(format!("the key does not match {cert}; copy both files"))
            }
        };
    }
    Err(error)
}
