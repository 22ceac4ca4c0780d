//! The state of TLS in the cluster.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

/// The TLS settings of all processes, and everything that is not encrypted yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TlsStatus {
    /// The nodes, the load balancers that have a TLS directory, and the answering control API.
    pub processes: Vec<TlsProcess>,
    /// The open connections to node ports that do not use TLS. Only processes with a TLS directory
    /// report them. A connection between two such processes is listed by both.
    pub plain_connections: Vec<PlainConnections>,
    /// The attached NBD clients that do not use TLS; at most 1,000.
    pub plain_clients: Vec<PlainClient>,
    /// Whether there are more plain clients than `plain_clients` lists.
    pub more_plain_clients: bool,
    /// The shards that did not answer. Their clients are missing.
    pub missing_shards: Vec<u32>,
}

/// The TLS settings of one process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TlsProcess {
    /// The name of the node or load balancer, or `control`.
    pub name: String,
    /// What the process is.
    pub kind: ProcessKind,
    /// Absent if the process has no TLS directory, or does not answer.
    pub tls: Option<TlsSettings>,
    /// Why the process does not answer.
    pub error: Option<String>,
}

/// The program of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProcessKind {
    /// `nbd-replica`.
    Node,
    /// `nbd-lb`.
    Balancer,
    /// `nbd-control`.
    Control,
}

/// The policy and the certificate that a process uses now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TlsSettings {
    /// The policy for NBD clients: `off`, `allow` or `require`.
    pub clients: String,
    /// The policy for connections to node ports.
    pub nodes: String,
    /// The policy for HTTP.
    pub http: String,
    /// The certificate's serial number, in hexadecimal digits.
    pub serial: String,
    /// When the certificate expires.
    pub expires: Option<Timestamp>,
}

/// Connections of one process that have the same peer, and the same reason for being plain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlainConnections {
    /// The name of the process that reports the connections.
    pub process: String,
    /// Whether the process has accepted the connections. Otherwise it has opened them.
    pub incoming: bool,
    /// The caller's IP address, or the address of the called node.
    pub peer: String,
    /// The number of connections.
    pub count: u32,
    /// Why the connections do not use TLS.
    pub reason: String,
}

/// An attached NBD client that does not use TLS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlainClient {
    /// The id of the client's session.
    pub session: String,
    /// The volume's name.
    pub volume: String,
    /// The client's address.
    pub client: String,
    /// The node or load balancer that the client is connected to.
    pub via: String,
}
