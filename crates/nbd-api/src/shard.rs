//! Shards, and the replicas that hold them.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{HealthStatus, IoCounts};

/// A partition of the cluster's volumes. A split divides it into two.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Shard {
    /// The shard's number, starting at 0. The numbers can have gaps.
    pub shard: u32,
    /// The shard whose split has created this one. Absent for the shards of a new cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<u32>,
    /// Whether the shard serves I/O with full redundancy.
    pub health: HealthStatus,
    /// Why the shard is unhealthy. Absent if it is healthy.
    pub reason: Option<String>,
    /// The node that hosts the leader, if there is a leader.
    pub leader: Option<String>,
    /// Raft term.
    pub term: u64,
    /// Index of the last committed log entry.
    pub committed: u64,
    /// Number of volumes.
    pub volumes: u64,
    /// Total size of the volumes, in bytes.
    pub provisioned: u64,
    /// Disk space used by the volumes on each replica, in bytes.
    pub allocated: u64,
    /// Number of sessions.
    pub sessions: u32,
    /// Space available for new data on the fullest replica, in bytes. Absent if none of the nodes
    /// is reachable.
    pub writable: Option<u64>,
    /// The copies of its volumes. Absent in earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<crate::ShardCopies>,
    /// The shard's replicas.
    pub members: Vec<Member>,
}

/// A replica's role in its Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MemberRole {
    /// Leads the group.
    Leader,
    /// Follows the leader and votes.
    Voter,
    /// Is catching up and does not vote yet.
    Learner,
}

/// A replica of a shard.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Member {
    /// The replica's id within the shard. Ids are never reused.
    pub replica: u64,
    /// The node that hosts the replica.
    pub node: String,
    /// The replica's role in the Raft group.
    pub role: MemberRole,
    /// Whether the leader recently received a message from the replica.
    pub alive: bool,
    /// Number of committed entries that the replica has not acknowledged.
    pub lag: u64,
    /// Whether the replica answers, but has lacked the same committed entry for seconds. Absent if
    /// it is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stalled: bool,
    /// Whether the replica has stopped, because its history differs from that of the majority.
    /// Absent if it is false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub diverged: bool,
    /// Space available for new data, in bytes. Absent if the node is down.
    pub writable: Option<u64>,
    /// Progress of the replica's resync. Absent if no resync is running.
    pub resync: Option<Resync>,
}

/// The progress of copying a shard's data from another replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Resync {
    /// Bytes completed.
    pub bytes_done: u64,
    /// Total bytes.
    pub bytes_total: u64,
    /// Estimated seconds remaining. Absent if unknown.
    pub seconds_left: Option<u64>,
}

/// A request to transfer a shard's leadership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TransferLeadership {
    /// The target node. Default: the most up-to-date node that is not cordoned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// A request to give up the volumes of a shard that has lost all its disks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GiveUpShard {
    /// Must be `true`: the shard continues without its volumes.
    pub lose_volumes: bool,
    /// Lost shards that were split from this one. Give them up afterwards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_lost: Vec<u32>,
}

/// A request to add a replica. The node must be running. With manual placement, it must also have
/// an empty data directory, and be listed for the shard in its own configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddMember {
    /// The node that will host the new replica.
    #[schema(example = "nbd-1-4")]
    pub node: String,
    /// The node's gRPC address. Default: the address in the list of nodes, or else the node's name
    /// with port 7400.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "10.0.0.4:7400")]
    pub grpc: Option<String>,
}

/// A request to replace a replica. The new node must meet the conditions of [`AddMember`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplaceMember {
    /// The node that will host the new replica.
    #[schema(example = "nbd-1-4")]
    pub node: String,
    /// The node's gRPC address. Default: the address in the list of nodes, or else the node's name
    /// with port 7400.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "10.0.0.4:7400")]
    pub grpc: Option<String>,
}

/// The I/O activity of a shard. Counters only increase while `origin` stays the same. When another
/// replica or process leads, `origin` changes and the counters restart.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Activity {
    /// The shard's number.
    pub shard: u32,
    /// Identifies the source of the counters. Compare only counters with the same origin.
    pub origin: String,
    /// Committed entries that the slowest live replica does not have.
    pub lag: u64,
    /// Counters summed over all volumes.
    pub total: IoCounts,
    /// The recent I/O of all volumes. Null if the leader runs an earlier release.
    #[serde(default)]
    pub recent: Option<RecentIo>,
    /// Counters of each volume that is attached or was attached recently.
    pub volumes: Vec<VolumeActivity>,
}

/// The I/O activity of a volume.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VolumeActivity {
    /// The volume's name, or `VOLUME@SNAPSHOT` for the reads of a snapshot.
    pub name: String,
    /// The volume's I/O counters.
    pub counts: IoCounts,
    /// Number of attached sessions.
    pub sessions: u32,
    /// The volume's recent I/O. Null if the leader runs an earlier release.
    #[serde(default)]
    pub recent: Option<RecentIo>,
    /// The volume's snapshots.
    #[serde(default)]
    pub snapshots: crate::SnapshotUse,
}

/// The I/O activity of all reachable shards together.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClusterActivity {
    /// Identifies the sources of the counters. Compare only counters with the same origin.
    pub origin: String,
    /// Counters summed over the shards.
    pub total: IoCounts,
    /// The recent I/O of the shards. Null if a leader runs an earlier release.
    pub recent: Option<RecentIo>,
    /// Unreachable shards, which are not counted.
    #[serde(default)]
    pub missing_shards: Vec<u32>,
    /// The 10 volumes with the most recent requests.
    #[serde(default)]
    pub busiest: Vec<VolumeActivity>,
}

/// The requests that were answered in the last 10 to 20 seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RecentIo {
    /// Reads.
    pub reads: RecentRequests,
    /// Writes, trims and write-zeroes.
    pub writes: RecentRequests,
}

/// Rates and latency percentiles. The leader measures a latency from arrival to reply. Percentiles
/// are estimates, which are off by less than a factor of 2. They end at 8.4 seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RecentRequests {
    /// Requests per second.
    pub per_second: f64,
    /// Bytes per second.
    pub bytes_per_second: f64,
    /// The median latency, in microseconds. Null if there was no request.
    pub p50_us: Option<u64>,
    /// The latency that 99 % of the requests did not exceed, in microseconds. Null if there was no
    /// request.
    pub p99_us: Option<u64>,
}
