//! Reasons for refusing a call, and helpers that classify and describe failed calls.

use std::error::Error;

use nbd_model::{ClusterId, ClusterName, FormatLevel, InvalidName, NodeName, ReplicaId, ShardId};
use tonic::{Code, Status};

use crate::conflict::conflicting;
use crate::not_begun::not_begun;
use crate::v1::{Conflict, NotBegun};

/// Why a service refuses a call. The messages appear in the caller's log, so they name both sides.
///
/// In all mismatches, `found` is the caller's value and `expected` is this node's value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallRefusal {
    #[error("the caller uses protocol version {found}, but this node uses {expected}")]
    Protocol { found: u32, expected: u32 },
    /// Earlier releases compare this message, so it must not change.
    #[error("the caller is of the cluster {found:?}, and this node is of {expected}")]
    Cluster { found: String, expected: ClusterName },
    #[error(
        "the caller has the cluster ID {found}, but the node has {expected}: check the addresses \
         in the configuration, and the node's data directory"
    )]
    ClusterId { found: ClusterId, expected: ClusterId },
    /// The replica lags behind the log, or it has lost its data.
    #[error("the caller has the cluster ID {0}, but the node's replica has none")]
    NodeWithoutId(ClusterId),
    #[error(
        "the node belongs to a restored copy with the cluster ID {0}, and the caller has no ID: \
         check the address, or set cluster_id in the caller's configuration"
    )]
    CallerWithoutId(ClusterId),
    /// The caller's address for another node points to this node.
    #[error("the caller wants the node {found:?}, and this is {expected}")]
    Node { found: String, expected: NodeName },
    /// The role in the caller's certificate does not allow the call.
    #[error("the certificate of {caller} does not allow {what}: that needs the role {needed}")]
    Forbidden { caller: String, what: String, needed: String },
    /// A message names another node than the caller's certificate.
    #[error("the caller claims to be the node {claimed:?}, but has the certificate of {caller}")]
    Impostor { claimed: String, caller: String },
    /// The caller uses this node's own name.
    #[error("the caller uses this node's own name, {0}")]
    SameNode(NodeName),
    /// Earlier releases compare this message, so it must not change.
    #[error("shard {0} is not hosted here")]
    Shard(ShardId),
    /// The shard's replica on this node has another id.
    #[error("shard {shard} has replica {expected} here, and not {found}")]
    Replica { shard: ShardId, found: u64, expected: ReplicaId },
    /// A node's program is too old for a shard.
    #[error(
        "shard {shard} has format level {level}, but node {node} supports only levels up to \
         {level_max}: install a newer release on {node}"
    )]
    Level { shard: ShardId, level: FormatLevel, node: NodeName, level_max: FormatLevel },
    /// An invalid cluster or node name.
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// A message has a missing or invalid field.
    #[error("malformed message: {0}")]
    Malformed(&'static str),
    /// Received bytes do not match their checksum.
    #[error("damaged in transit: {what} has CRC32C {found:08x}, expected {expected:08x}")]
    Checksum {
        what: &'static str,
        /// The checksum computed from the received bytes.
        found: u32,
        /// The checksum that the sender supplied.
        expected: u32,
    },
    /// The message arrived intact, but its content was already corrupt at the sender.
    #[error("damaged at the sender: {0} does not match the checksums inside it")]
    Content(&'static str),
    #[error("a newer connection from the same node replaced this one")]
    Superseded,
    #[error("this node has {limit} {what} already")]
    TooMany { what: &'static str, limit: usize },
}

impl CallRefusal {
    /// The gRPC status code for this refusal.
    #[must_use]
    pub const fn code(&self) -> Code {
        match self {
            Self::Protocol { .. }
            | Self::Cluster { .. }
            | Self::ClusterId { .. }
            | Self::CallerWithoutId(_)
            | Self::Node { .. }
            | Self::SameNode(_)
            | Self::Level { .. }
            | Self::Replica { .. } => Code::FailedPrecondition,
            Self::Forbidden { .. } | Self::Impostor { .. } => Code::PermissionDenied,
            Self::NodeWithoutId(_) => Code::Unavailable,
            Self::Shard(_) => Code::NotFound,
            Self::Name(_) | Self::Malformed(_) => Code::InvalidArgument,
            Self::Checksum { .. } | Self::Content(_) => Code::DataLoss,
            Self::Superseded => Code::Aborted,
            Self::TooMany { .. } => Code::ResourceExhausted,
        }
    }
}

impl From<CallRefusal> for Status {
    fn from(refusal: CallRefusal) -> Self {
        let text = refusal.to_string();
        match refusal {
            CallRefusal::Shard(_) => not_begun(NotBegun::ShardNotHosted, text),
            CallRefusal::Cluster { .. }
            | CallRefusal::ClusterId { .. }
            | CallRefusal::CallerWithoutId(_) => not_begun(NotBegun::OtherCluster, text),
            // A lagging replica gets the ID within moments, so the caller must try again.
            CallRefusal::NodeWithoutId(_) => not_begun(NotBegun::NoLeader, text),
            CallRefusal::Level { .. } => conflicting(Conflict::EarlierRelease, text),
            _ => Self::new(refusal.code(), text),
        }
    }
}

/// Whether `status` is a refusal by a live service, as opposed to a connection failure. A retry
/// helps only after the cause is fixed.
#[must_use]
pub fn is_refusal(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::FailedPrecondition
            | Code::NotFound
            | Code::InvalidArgument
            | Code::DataLoss
            | Code::Aborted
            | Code::ResourceExhausted
            | Code::Unimplemented
            | Code::PermissionDenied
    )
}

/// A handshake failed, and the caller may not connect plain.
#[derive(Debug, thiserror::Error)]
#[error("TLS failed: {text}")]
pub(crate) struct TlsFailed {
    pub(crate) text: String,
    /// The node did not just stay silent or close the connection.
    pub(crate) is_refusal: bool,
    /// The node says that the caller's certificate is revoked.
    pub(crate) is_revoked: bool,
}

/// Whether the node runs, but the call failed because of a certificate or the lack of one.
#[must_use]
pub fn is_denied(status: &Status) -> bool {
    status.code() == Code::PermissionDenied || tls_failure(status).is_some_and(|it| it.is_refusal)
}

/// Whether the node has refused the caller's certificate as revoked.
#[must_use]
pub fn is_revoked(status: &Status) -> bool {
    tls_failure(status).is_some_and(|it| it.is_revoked)
}

fn tls_failure(status: &Status) -> Option<&TlsFailed> {
    let mut causes = std::iter::successors(status.source(), |&error| error.source());
    causes.find_map(|error| error.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref())
}

/// Whether the call was never sent because connecting failed.
#[must_use]
pub fn never_sent(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Messages that libraries wrap around a cause without adding information.
const WRAPPERS: [&str; 5] = [
    "transport error",
    "tcp connect error",
    "connection error",
    "client error (Connect)",
    "error trying to connect",
];

/// Removes every ` (os error N)` from an error message.
#[must_use]
pub fn strip_os_error_codes(text: &str) -> String {
    let mut parts = text.split(" (os error ");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + part.split_once(')').map_or("", |(_, rest)| rest))
}

/// Formats an error and its causes on one line, without duplicates or OS error numbers.
#[must_use]
pub fn reason(error: &(dyn Error + 'static)) -> String {
    let text = match error.downcast_ref::<Status>() {
        Some(status) => status.message().to_owned(),
        None => error.to_string(),
    };
    let mut messages: Vec<String> = Vec::new();
    let (mut next, mut cause) = (Some(text), error.source());
    while let Some(text) = next {
        let text = strip_os_error_codes(&text);
        if messages.last().is_some_and(|last| WRAPPERS.contains(&last.as_str())) {
            messages.pop();
        }
        if !messages.iter().any(|before| before.ends_with(&text)) {
            messages.push(text);
        }
        next = cause.map(ToString::to_string);
        cause = cause.and_then(Error::source);
    }
    messages.join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_both_sides_and_is_recognized() {
        let expected = "here".parse::<NodeName>().unwrap();
        let refusal = CallRefusal::Node { found: "there".to_owned(), expected };
        let status = Status::from(refusal);
        assert_eq!(status.message(), "the caller wants the node \"there\", and this is here");
        assert!(is_refusal(&status));
        assert_eq!(reason(&status), status.message());
        for broken in [Code::Unavailable, Code::Unknown, Code::Internal, Code::Cancelled] {
            assert!(!is_refusal(&Status::new(broken, "")), "{broken}");
        }
    }

    #[test]
    fn a_reason_has_all_causes() {
        let cause = std::io::Error::new(std::io::ErrorKind::ConnectionRefused, "refused");
        let error = CallRefusal::Superseded;
        assert_eq!(reason(&error), error.to_string());
        let mut status = Status::unavailable("connection lost");
        status.set_source(std::sync::Arc::new(cause));
        assert_eq!(reason(&status), "connection lost: refused");
        // The error chain that tonic builds for a failed connect.
        let mut status = Status::unavailable("transport error");
        let system = std::io::Error::from_raw_os_error(111);
        status.set_source(std::sync::Arc::new(tonic::ConnectError(Box::new(system))));
        assert_eq!(reason(&status), "Connection refused");
        assert!(never_sent(&status));
    }
}
