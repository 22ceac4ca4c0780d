//! Invitations, and how a machine or client uses one.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

/// Text that gives access. `Debug` hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Whom an invitation admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum InvitationKind {
    /// Stores data, and gets the CA's key.
    Machine,
    /// Attaches volumes.
    Client,
    /// Also manages the cluster, or the volumes of a project.
    Admin,
}

impl InvitationKind {
    pub const ALL: [Self; 3] = [Self::Machine, Self::Client, Self::Admin];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Machine => "machine",
            Self::Client => "client",
            Self::Admin => "admin",
        }
    }
}

/// A request for an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CreateInvitation {
    pub kind: InvitationKind,
    /// Only machines may choose their names themselves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Restricts a client or an admin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// How long it is valid: an hour by default, and at most 30 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds: Option<u32>,
    /// 8 by default, and at most 256. An invitation with a name has one use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses: Option<u32>,
    /// The name may be in use. The join then revokes its present certificates.
    #[serde(default)]
    pub replace: bool,
}

/// A new invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewInvitation {
    pub id: String,
    /// For `nbdctl join`. No later request shows it.
    pub token: Secret,
    pub expires: Timestamp,
}

/// An invitation that can still be used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Invitation {
    pub id: String,
    pub kind: InvitationKind,
    pub name: Option<String>,
    pub project: Option<String>,
    pub expires: Timestamp,
    pub uses_left: u32,
    pub replace: bool,
}

/// What anybody may know of the CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PublicCa {
    /// Each trusted CA, in PEM format.
    pub certificates: Vec<String>,
    /// The clock of the control API.
    pub time: Timestamp,
}

/// A request to join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Enrol {
    /// From the invitation, in hexadecimal.
    pub secret: Secret,
    /// Signing requests in PEM format. A client sends one. A machine sends four: for its node, its
    /// load balancer, its control API and root.
    pub requests: Vec<String>,
    /// Absent for a client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<NewMachine>,
}

/// A machine that joins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewMachine {
    pub name: String,
    /// The host names and IP addresses for its certificates.
    pub hosts: Vec<String>,
    /// The host and port of its load balancer.
    pub nbd: String,
    /// The host and port of its control API.
    pub api: String,
    /// The highest format level of its release.
    pub level_max: u32,
    /// The ID of its data directory in hexadecimal, if it brings one. The data of a removed node is
    /// refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_directory: Option<String>,
}

/// The answer to a join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Enrolled {
    pub cluster: String,
    /// Of the machine or client.
    pub name: String,
    pub project: Option<String>,
    /// One for each request, in PEM format.
    pub certificates: Vec<String>,
    pub trust: Trust,
    /// The host and port of each control API.
    pub api: Vec<String>,
    /// The host and port of each load balancer.
    pub nbd: Vec<String>,
    /// Only for the admin of a project.
    pub token: Option<Secret>,
    /// Only for a machine.
    pub machine: Option<MachineGrant>,
}

/// The files with which a holder of a certificate checks its peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Trust {
    /// The text of `ca-cert.pem`.
    pub ca_certificates: String,
    /// The text of `ca-crl.pem`.
    pub revocation_lists: String,
}

/// What only a machine gets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MachineGrant {
    /// The gRPC addresses of the nodes.
    pub nodes: Vec<String>,
    /// The text of `ca/state.toml`.
    pub record: String,
    pub ca_keys: CaKeys,
    /// The key with which the control APIs encrypt the secrets of repositories and receivers.
    pub sealing_key: Option<Secret>,
}

/// The private keys of the CAs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CaKeys {
    /// In PEM format.
    pub keys: Vec<Secret>,
}
