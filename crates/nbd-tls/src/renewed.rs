//! Checks a renewed certificate before it is stored.

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::files::Owner;
use crate::{Certificate, Reason, Refusal, Tls, verify};

impl Tls {
    /// Checks that `pem` can replace the certificate of this side.
    ///
    /// # Errors
    /// No trusted CA vouches for the certificate now, or it has another role or name.
    pub fn check_renewed(&self, pem: &str) -> Result<Certificate, Reason> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes());
        let der = der.map_err(|_| Reason::BadCertificate)?;
        let new = Certificate::from_der(&der).ok_or(Reason::BadCertificate)?;
        let (loaded, now) = (self.loaded(), UnixTime::now());
        let checked = match loaded.owner {
            Owner::Process => verify::server_chain(&loaded.authorities.roots, &der, &[], now),
            Owner::Client => verify::client_chain(&loaded.authorities.roots, &der, &[], now),
        };
        checked.map_err(|error| Refusal::from_rustls(&error).reason)?;
        let old = self.certificate().ok_or(Reason::NoCertificate)?.identity;
        if (old.role, &old.name) != (new.identity.role, &new.identity.name) {
            return Err(Reason::WrongName);
        }
        Ok(new)
    }
}
