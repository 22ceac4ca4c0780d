//! Checks the certificate of a peer. rustls verifies chain, time and name. This file adds
//! revocations and roles.
//!
//! rustls could check revocation lists too. But it fails all handshakes if a list belongs to
//! another CA of the same name, and it cannot check open connections.

use std::sync::{Arc, LazyLock, OnceLock};
use std::time::SystemTime;

use nbd_planted::{Fault, is_planted};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, CipherSuite, DigitallySignedStruct, DistinguishedName, Error, NamedGroup,
    RootCertStore, SignatureScheme,
};

use crate::files::{Authorities, Credentials, Owner};
use crate::loaded::Loaded;
use crate::pinned::Servers;
use crate::verified::Usage;
use crate::{Certificate, Port, Protocol, Reason, Refusal, Role};

/// The certificates of the system's CAs, in DER. The first call reads them from disk.
#[must_use]
pub fn system_ca_certificates() -> Vec<Vec<u8>> {
    SYSTEM_CERTIFICATES.iter().map(|der| der.to_vec()).collect()
}

static SYSTEM_CERTIFICATES: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| rustls_native_certs::load_native_certs().certs);

static SYSTEM_ROOTS: LazyLock<RootCertStore> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(SYSTEM_CERTIFICATES.iter().cloned());
    roots
});

/// The algorithms of ring. AES-128 comes first, because it needs 10 rounds and AES-256 needs 14.
pub(crate) fn provider() -> &'static Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        #[expect(deprecated, reason = "the other provider, aws-lc, needs cmake to build")]
        let mut provider = ring::default_provider();
        // TLS 1.2 cannot change its keys, so AES-GCM would end a connection after 2^24 records.
        // ChaCha20 has no such limit. nbd-client offers only TLS 1.2 by default.
        let preferred = [
            CipherSuite::TLS13_AES_128_GCM_SHA256,
            CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
            CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
        ];
        provider.cipher_suites.sort_by_key(|suite| !preferred.contains(&suite.suite()));
        // A server of rustls selects P-384 whenever both sides have it, in any order. That key
        // exchange takes milliseconds in ring. TLS 1.3 requires each peer to support P-256.
        provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        Arc::new(provider)
    });
    &PROVIDER
}

/// Gives the same algorithms to libraries that set up rustls themselves, such as the S3 client.
pub fn install_default_provider() {
    // An error means that an earlier call has done it.
    let _ = CryptoProvider::clone(provider()).install_default();
}

pub(crate) fn algorithms() -> &'static WebPkiSupportedAlgorithms {
    &provider().signature_verification_algorithms
}

pub(crate) fn no_authorities() -> Authorities {
    Authorities {
        roots: Arc::new(RootCertStore::empty()),
        certificates: Vec::new(),
        verified: Arc::default(),
    }
}

/// Whether `certificate` has expired or is not valid yet.
pub(crate) fn time_defect(certificate: &Certificate) -> Option<Reason> {
    let now = SystemTime::now();
    if now > certificate.not_after {
        return Some(Reason::Expired);
    }
    (now < certificate.not_before).then_some(Reason::NotYetValid)
}

/// Checks this side's own certificate as a peer would.
pub(crate) fn own_chain(
    trust: &Authorities,
    own: &Credentials,
    owner: Owner,
) -> Result<(), Reason> {
    let (leaf, rest) = own.certified.cert.split_first().ok_or(Reason::NoCertificate)?;
    let checked = match owner {
        Owner::Process => server_chain(&trust.roots, leaf, rest, UnixTime::now()),
        Owner::Client => client_chain(&trust.roots, leaf, rest, UnixTime::now()),
    };
    checked.map_err(|error| Refusal::from_rustls(&error).reason)
}

pub(crate) fn server_chain(
    roots: &RootCertStore,
    leaf: &CertificateDer<'_>,
    rest: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), Error> {
    let leaf = ParsedCertificate::try_from(leaf)?;
    verify_server_cert_signed_by_trust_anchor(&leaf, roots, rest, now, algorithms().all)
}

pub(crate) fn client_chain(
    roots: &Arc<RootCertStore>,
    leaf: &CertificateDer<'_>,
    rest: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), Error> {
    let builder =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider()));
    let verifier = builder.build().map_err(|_| CertificateError::UnknownIssuer)?;
    verifier.verify_client_cert(leaf, rest, now).map(|_| ())
}

/// Checks the peer of one handshake. `Side` is the server's [`Port`] or the client's [`Protocol`].
#[derive(Debug)]
pub(crate) struct Verifier<Side> {
    side: Side,
    loaded: Arc<Loaded>,
    hints: Vec<DistinguishedName>,
    /// What the peer has presented, also if it was refused.
    presented: Presented,
}

pub(crate) type Presented = Arc<OnceLock<Certificate>>;

impl Verifier<Port> {
    pub(crate) fn of_clients(port: Port, loaded: Arc<Loaded>, presented: Presented) -> Self {
        // With hints, a browser offers no unrelated certificates. Without them, other clients
        // present a foreign certificate too, and the log can name the reason.
        let hints =
            if port == Port::Http { loaded.authorities.roots.subjects() } else { Vec::new() };
        Self { side: port, loaded, hints, presented }
    }
}

impl Verifier<Protocol> {
    pub(crate) fn of_servers(
        protocol: Protocol,
        loaded: Arc<Loaded>,
        presented: Presented,
    ) -> Self {
        Self { side: protocol, loaded, hints: Vec::new(), presented }
    }
}

impl<Side> Verifier<Side> {
    /// Records the certificate. Fails if it is revoked, or if no trusted CA vouches for it.
    fn check(
        &self,
        usage: Usage,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<Role, Error> {
        let Authorities { roots, verified, .. } = &self.loaded.authorities;
        let known = verified.get(usage, leaf);
        let is_known = known.is_some();
        let parsed = known.or_else(|| Certificate::from_der(leaf));
        let parsed = parsed.ok_or(CertificateError::BadEncoding)?;
        let second = |_| Error::General("a second certificate".into());
        self.presented.set(parsed.clone()).map_err(second)?;
        if self.loaded.refuses(&parsed) {
            return Err(CertificateError::Revoked.into());
        }
        let role = parsed.identity.role;
        if !is_known {
            match usage {
                Usage::Client => client_chain(roots, leaf, rest, now)?,
                Usage::Server => server_chain(roots, leaf, rest, now)?,
            }
            if rest.is_empty() {
                verified.insert(usage, parsed);
            }
        }
        Ok(role)
    }
}

impl ClientCertVerifier for Verifier<Port> {
    fn client_auth_mandatory(&self) -> bool {
        self.side != Port::Http
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let role = self.check(Usage::Client, leaf, rest, now)?;
        if !self.side.admits(role) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls12_signature(message, leaf, signed, algorithms())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(message, leaf, signed, algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

impl ServerCertVerifier for Verifier<Protocol> {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.loaded.servers.are_named() {
            let is_accepted = self.loaded.servers == Servers::All
                || self.check(Usage::Server, leaf, rest, now)? == Role::Control
                || is_planted(Fault::SecretToAnyRole);
            let wrong_role = || CertificateError::ApplicationVerificationFailure.into();
            return is_accepted.then(ServerCertVerified::assertion).ok_or_else(wrong_role);
        }
        match self.check(Usage::Server, leaf, rest, now) {
            // An HTTPS server may present `http-cert.pem`, which a public CA has signed.
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer))
                if self.side == Protocol::Http && self.loaded.servers == Servers::Named =>
            {
                server_chain(&SYSTEM_ROOTS, leaf, rest, now)?;
            }
            checked => _ = checked?,
        }
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls12_signature(message, leaf, signed, algorithms())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(message, leaf, signed, algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}
