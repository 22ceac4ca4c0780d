//! Checks the servers of other products, for libraries that make their own connections.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::verify::{algorithms, provider, server_chain};
use crate::{Certificate, pem};

/// Accepts a server that a CA of the system or a given certificate vouches for.
///
/// A server may also present a given certificate itself. Its names and dates then do not count,
/// because the usual tools make self-signed certificates that no check of a chain accepts.
#[derive(Debug)]
pub struct OutsideTrust {
    given: Vec<Certificate>,
    roots: RootCertStore,
    refusal: OnceLock<String>,
}

impl OutsideTrust {
    /// The certificates in a PEM text. `None` if it has none, or a damaged one.
    #[must_use]
    pub fn parse(text: &str) -> Option<Vec<Certificate>> {
        let all = pem::objects::<CertificateDer<'static>>(text).ok().filter(|it| !it.is_empty())?;
        all.iter().map(|der| Certificate::from_der(der)).collect()
    }

    /// Reads the system's CAs anew, so that a new one needs no restart. **Blocks.**
    #[must_use]
    pub fn load(given: Vec<Certificate>) -> Arc<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        roots.add_parsable_certificates(given.iter().map(|it| it.der.as_slice().into()));
        Arc::new(Self { given, roots, refusal: OnceLock::new() })
    }

    /// Checks the chain of a finished handshake, in DER.
    ///
    /// # Errors
    /// Why the server is not trusted as `host`.
    pub fn check(&self, chain: &[Vec<u8>], host: &str) -> Result<(), String> {
        let chain = Vec::from_iter(chain.iter().map(|der| CertificateDer::from(der.as_slice())));
        let (leaf, rest) = chain.split_first().ok_or("the server presents no certificate")?;
        let name = ServerName::try_from(host).map_err(|error| error.to_string())?;
        self.verify(leaf, rest, &name, UnixTime::now()).map_err(|error| error.to_string())
    }

    /// The settings for `tls_backend_preconfigured` of `reqwest`.
    ///
    /// # Errors
    /// The algorithms fit no version of TLS.
    pub fn client_config(self: Arc<Self>) -> Result<impl Any, String> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(|it| it.to_string())?;
        Ok(builder.dangerous().with_custom_certificate_verifier(self).with_no_client_auth())
    }

    /// Why a handshake with [`Self::client_config`] has refused a certificate, if one has.
    #[must_use]
    pub fn refusal(&self) -> Option<&str> {
        self.refusal.get().map(String::as_str)
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        if self.given.iter().any(|given| given.der == leaf.as_ref()) {
            return Ok(());
        }
        server_chain(&self.roots, leaf, rest, now)?;
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)
    }
}

impl ServerCertVerifier for OutsideTrust {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let checked = self.verify(leaf, rest, name, now);
        checked.inspect_err(|error| _ = self.refusal.set(error.to_string()))?;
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
