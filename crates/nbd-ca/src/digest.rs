//! Secrets, and the hashes by which a record recognizes them.

use nbd_api::enrolment::Secret;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// A SHA-256 in hexadecimal. The time of a comparison reveals nothing of a random secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest(String);

impl Digest {
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(hex(&sha256(bytes)))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// 256 random bits in hexadecimal.
#[must_use]
pub fn new_secret() -> Secret {
    Secret(hex(&rand::random::<[u8; 32]>()))
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
