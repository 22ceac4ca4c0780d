//! The roles that a certificate can give.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What the holder of a certificate may do. The subject's organization (O) names the role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Node,
    Balancer,
    Control,
    Admin,
    Client,
}

impl Role {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Balancer => "balancer",
            Self::Control => "control",
            Self::Admin => "admin",
            Self::Client => "client",
        }
    }

    /// Whether this is the role of a Cinderblock process. Only these may be TLS servers.
    #[must_use]
    pub const fn is_process(self) -> bool {
        matches!(self, Self::Node | Self::Balancer | Self::Control)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
