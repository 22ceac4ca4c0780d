//! Checks a renewed certificate before it is stored.

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::{Certificate, Reason, Refusal, Tls, verify};

impl Tls {
    /// Checks that `pem` can replace the certificate of this process.
    ///
    /// # Errors
    /// No trusted CA vouches for the certificate now, or it has another role or name.
    pub fn check_renewed(&self, pem: &str) -> Result<Certificate, Reason> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes());
        let der = der.map_err(|_| Reason::BadCertificate)?;
        let new = Certificate::from_der(&der).ok_or(Reason::BadCertificate)?;
        verify::server_chain(&self.loaded().authorities.roots, &der, &[], UnixTime::now())
            .map_err(|error| Refusal::from_rustls(&error).reason)?;
        let old = self.certificate().ok_or(Reason::NoCertificate)?.identity;
        if (old.role, &old.name) != (new.identity.role, &new.identity.name) {
            return Err(Reason::WrongName);
        }
        Ok(new)
    }
}
