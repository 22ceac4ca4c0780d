//! Remembers the certificates whose chain has been verified.
//!
//! After a failover, each session of a load balancer opens a relay with the same two certificates.
//! Parsing them and checking the CA's signature is a large part of each handshake.
//!
//! Only the chain is remembered. Each handshake still checks the time, the revocations, the role,
//! the name, and that the peer has the key. A new `ca-cert.pem` starts with an empty cache.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::Certificate;
use crate::limits::VERIFIED_CERTIFICATES_MAX;
use crate::verify::time_defect;

/// The side of a handshake that has presented a certificate. A certificate may be valid for one
/// side only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    Client,
    Server,
}

/// Certificates that a trusted CA has signed directly, by their encoding.
#[derive(Debug, Default)]
pub(crate) struct VerifiedCertificates {
    of_clients: Mutex<HashMap<Vec<u8>, Certificate>>,
    of_servers: Mutex<HashMap<Vec<u8>, Certificate>>,
}

impl VerifiedCertificates {
    /// The certificate with this encoding, if it was verified for `usage` and is valid now.
    pub(crate) fn get(&self, usage: Usage, der: &[u8]) -> Option<Certificate> {
        self.of(usage).lock().get(der).filter(|known| time_defect(known).is_none()).cloned()
    }

    /// The chain must have no intermediate certificate, which could expire before `certificate`.
    pub(crate) fn insert(&self, usage: Usage, certificate: Certificate) {
        let mut known = self.of(usage).lock();
        if known.len() >= VERIFIED_CERTIFICATES_MAX {
            known.clear();
        }
        known.insert(certificate.der.clone(), certificate);
    }

    const fn of(&self, usage: Usage) -> &Mutex<HashMap<Vec<u8>, Certificate>> {
        match usage {
            Usage::Client => &self.of_clients,
            Usage::Server => &self.of_servers,
        }
    }
}
