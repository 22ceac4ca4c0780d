//! The tokens and certificates that the cluster itself records.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::enrolment::Secret;
use crate::{ProcessKind, Timestamp};

/// What a token allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TokenRole {
    Reader,
    Admin,
}

impl TokenRole {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Reader => "reader",
            Self::Admin => "admin",
        }
    }
}

/// A request for a token that every control API accepts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreateToken {
    pub name: String,
    pub role: TokenRole,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

/// A new token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewToken {
    pub name: String,
    /// No later request shows it.
    pub token: Secret,
}

/// A valid token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ListedToken {
    pub name: String,
    pub role: TokenRole,
    pub project: Option<String>,
    pub created_at: Timestamp,
}

/// A certificate that the cluster's CA has issued.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct IssuedCertificate {
    pub name: String,
    /// `node`, `balancer`, `control`, `admin` or `client`.
    pub role: String,
    pub project: Option<String>,
    /// The machine that has got it from `init` or `join`.
    pub machine: Option<String>,
    pub serial: String,
    /// Those of the newest certificate of this name.
    pub hosts: Vec<String>,
    /// The ID of the CA that has signed it.
    pub ca: String,
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
    pub revoked_at: Option<Timestamp>,
    /// This name has a newer certificate.
    pub superseded: bool,
}

/// A CA that the cluster trusts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TrustedCa {
    pub id: String,
    pub expires_at: Timestamp,
    pub signs: bool,
}

/// All that the CA has issued.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Certificates {
    pub cas: Vec<TrustedCa>,
    /// Those of one name are adjacent, oldest first.
    pub certificates: Vec<IssuedCertificate>,
}

/// A committed revocation, and how far it has spread within some seconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Revoked {
    /// Empty for a token.
    pub certificates: Vec<IssuedCertificate>,
    /// The processes that run, but have not loaded it. A repeated request waits again.
    pub unconfirmed: Vec<ProcessName>,
    /// The processes that do not answer. They load it at their first contact.
    pub silent: Vec<ProcessName>,
}

/// A process of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProcessName {
    pub kind: ProcessKind,
    pub name: String,
}

impl std::fmt::Display for ProcessName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.kind {
            ProcessKind::Node => write!(f, "node {}", self.name),
            ProcessKind::Balancer => write!(f, "load balancer {}", self.name),
            _ => write!(f, "control API {}", self.name),
        }
    }
}

/// A request to move the record of the control API's CA into the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AdoptCa {
    /// The SHA-256 of the record that the caller means, in hexadecimal.
    pub digest: String,
}

/// The steps of a change of the CA, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RotationStep {
    /// The cluster has one CA.
    None,
    /// The processes learn the next CA.
    Trust,
    /// The clients learn it, and get certificates from it.
    Clients,
    /// The processes get certificates from it.
    Processes,
}

/// A request for the next step of a change of the CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RotateCa {
    /// The ID of the CA to replace: the first one. Once it is gone, the request changes nothing.
    pub from: String,
    /// Those that have not followed this step are given up. They must join again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<RotationStep>,
}

/// The state of a change of the CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Rotation {
    pub step: RotationStep,
    /// Who keeps the next step from starting, such as `client web`. Empty if this step is new.
    pub missing: Vec<String>,
}

/// The state of the control API that answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ControlProcess {
    /// The release and its commit.
    pub version: String,
    /// Changes with each start.
    pub instance: String,
    pub map_version: u64,
    /// The number of the revocation list in effect.
    pub revocation_number: u64,
    /// Of its certificate. Empty without TLS.
    pub serial: String,
    /// It has the key of each trusted CA.
    pub has_ca_keys: bool,
    /// Why the cluster's CAs and revocations are only in its memory. Absent if they are stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_error: Option<String>,
}
