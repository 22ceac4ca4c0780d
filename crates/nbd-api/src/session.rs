//! Sessions: the clients of volumes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

/// One logical client of a volume. A session survives the loss of any replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Session {
    /// The session's id: 32 hexadecimal digits.
    #[schema(example = "00000000000000000000000000000abc")]
    pub id: String,
    /// The volume's name, or `VOLUME@SNAPSHOT` if the client reads a snapshot.
    pub volume: String,
    /// The shard that holds the volume.
    pub shard: u32,
    /// How many times the session was opened or resumed.
    pub epoch: u32,
    /// Whether the client has attached `VOLUME@ro`. The replicas refuse its writes.
    #[serde(default)]
    pub read_only: bool,
    /// Whether the client has attached `VOLUME@single`, as the volume's only writer.
    #[serde(default)]
    pub single_writer: bool,
    /// Whether the single writer is incoming, and has not taken over the volume yet.
    #[serde(default)]
    pub waiting: bool,
    /// The writer ID of a single writer that has one: 32 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer_id: Option<String>,
    /// The current attachment. Absent while the session waits to be resumed or to expire.
    pub attachment: Option<Attachment>,
    /// Present if the session has had no attachment for about 10 s. A lost session does not prevent
    /// the deletion of its volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<LostSession>,
}

/// The expiry of a lost session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostSession {
    /// Seconds until the session expires, if its client does not come back.
    pub expires_in_seconds: u64,
}

/// A session's attachment at the leader of its shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Attachment {
    /// The client's address, as seen by the node or load balancer in `via`.
    #[schema(example = "10.0.0.9:50312")]
    pub client: String,
    /// Whether the client uses TLS.
    #[serde(default)]
    pub tls: bool,
    /// The name in the client's certificate. Absent without TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// The node or load balancer that the client is connected to.
    pub via: String,
    /// The node that receives the client's requests.
    pub leader: String,
    /// When the client connected.
    pub since: Timestamp,
    /// When the session attached to this leader.
    pub attached: Timestamp,
    /// I/O counters since the time in `attached`.
    pub counts: IoCounts,
    /// Number of in-flight requests.
    pub pending: u32,
    /// The reads among `counts` that a follower on the machine of `via` has answered.
    #[serde(default)]
    pub local_reads: u64,
}

/// Cumulative I/O counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct IoCounts {
    /// Number of reads.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Number of writes, trims and write-zeroes.
    pub writes: u64,
    /// Bytes written.
    pub write_bytes: u64,
    /// Total time that reads took at the leader, in microseconds.
    pub read_us: u64,
    /// Total time that writes, trims and write-zeroes took at the leader, in microseconds.
    pub write_us: u64,
}

impl IoCounts {
    /// Adds other counters to these.
    pub const fn add(&mut self, other: &Self) {
        self.reads = self.reads.saturating_add(other.reads);
        self.read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        self.writes = self.writes.saturating_add(other.writes);
        self.write_bytes = self.write_bytes.saturating_add(other.write_bytes);
        self.read_us = self.read_us.saturating_add(other.read_us);
        self.write_us = self.write_us.saturating_add(other.write_us);
    }
}
