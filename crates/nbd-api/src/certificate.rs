//! The renewal of a process's certificate.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The request of a process for its next certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RenewCertificate {
    /// A certificate signing request (PKCS #10) in PEM format. Only its public key counts.
    #[schema(min_length = 1, max_length = 16384)]
    pub request: String,
}

/// The next certificate of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RenewedCertificate {
    /// In PEM format. It has the role, name, hosts and lifetime of the caller's certificate.
    pub certificate: String,
}
