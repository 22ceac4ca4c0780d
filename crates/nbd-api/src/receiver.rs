//! The receivers to which the cluster reports its problems.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;
use crate::enrolment::Secret;

/// The form of a receiver's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReceiverFormat {
    Json,
    Slack,
    Ntfy,
    Mail,
}

impl ReceiverFormat {
    pub const ALL: [Self; 4] = [Self::Json, Self::Slack, Self::Ntfy, Self::Mail];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Slack => "slack",
            Self::Ntfy => "ntfy",
            Self::Mail => "mail",
        }
    }
}

/// A request for a new receiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AddReceiver {
    pub name: String,
    /// Begins with `https://`, `http://`, `smtp://` or `smtps://`.
    pub url: Secret,
    /// Default: `mail` for SMTP, and otherwise `json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<ReceiverFormat>,
    /// The recipients of mail.
    #[serde(default)]
    pub to: Vec<String>,
    /// The sender of mail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The receiver gets a request at this interval, and no problems.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heartbeat_seconds: Option<u64>,
    /// In PEM: CAs to trust besides the system's, or the server's own certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificates: Option<String>,
}

/// A receiver, without its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Receiver {
    pub name: String,
    /// The scheme, host and port of its URL.
    pub server: String,
    pub format: ReceiverFormat,
    pub to: Vec<String>,
    pub heartbeat_seconds: Option<u64>,
    pub last_delivery: Option<Delivery>,
}

/// An attempt to send a message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Delivery {
    pub time: Timestamp,
    /// Absent if the receiver has accepted the message.
    pub error: Option<String>,
}

/// All receivers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Receivers {
    pub items: Vec<Receiver>,
    /// No problem is reported before this time.
    pub paused_until: Option<Timestamp>,
}

/// A request to report no problems for a time. Heartbeats go on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PauseNotifications {
    /// 0 ends a pause.
    pub seconds: u64,
}
