//! Volumes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Fill, HealthStatus, Parent, RecentIo, SnapshotUse, Timestamp};

/// Marks the volumes that the Docker plugin has created.
pub const DOCKER_LABEL: &str = "docker/managed";

/// The labels of the programs that find a volume by its name, and would lose it in a rename.
pub const NAME_USERS: [(&str, &str); 4] = [
    (crate::kubernetes::CREATED_BY_LABEL, "Kubernetes"),
    (DOCKER_LABEL, "Docker"),
    (crate::STANDBY_OF_LABEL, "a mirror"),
    (crate::LAST_MIRROR_LABEL, "a mirror"),
];

/// Name-value pairs for finding volumes. A volume has at most 64 labels. A name has 1 to 63 bytes,
/// and a value has up to 255.
pub type Labels = BTreeMap<String, String>;

/// A named block device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Volume {
    /// The export name that clients attach to: 1 to 4096 bytes.
    #[schema(example = "vol1", min_length = 1, max_length = 4096)]
    pub name: String,
    /// The volume's id: 16 hexadecimal digits. Ids are never reused.
    #[schema(example = "0000000000000001")]
    pub id: String,
    /// An id that changes with each rollback. Absent before the first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "0000000000000004")]
    pub branch: Option<String>,
    /// The shard that holds the volume.
    pub shard: u32,
    /// Size in bytes: a multiple of 512, from 4 KiB to 64 TiB.
    #[schema(example = 1_073_741_824_u64)]
    pub size: u64,
    /// Free text.
    pub description: String,
    /// Name-value pairs for finding the volume.
    pub labels: Labels,
    /// Creation time. Absent if an older version created the volume.
    pub created: Option<Timestamp>,
    /// Time of the last change to the size, description, labels, schedule or limits.
    pub modified: Option<Timestamp>,
    /// How many automatic snapshots the volume keeps for each period. Null without a schedule.
    #[serde(default)]
    #[schema(example = "hourly:24 daily:14")]
    pub snapshot_schedule: Option<String>,
    /// The most requests a second, over all clients. Absent without a limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 5000)]
    pub iops_limit: Option<u64>,
    /// The most bytes a second that all clients read and write. Absent without a limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 209_715_200)]
    pub bandwidth_limit: Option<u64>,
    /// Absent unless the volume is a standby, or unfinished. Clients cannot write to it then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fill: Option<Fill>,
}

/// A volume in a list, with its disk usage and number of clients.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ListedVolume {
    /// The volume.
    #[serde(flatten)]
    pub volume: Volume,
    /// Disk space used on each replica, in bytes: a multiple of 64 KiB. Null if the shard does not
    /// report it.
    #[serde(default)]
    pub allocated: Option<u64>,
    /// Number of attached client connections. Null if the shard does not report it.
    #[serde(default)]
    pub attached: Option<u32>,
    /// The volume's snapshots. Their space is not part of `allocated`.
    #[serde(default)]
    pub snapshots: SnapshotUse,
    /// The snapshot from which the volume inherits data. Absent if there is none. `allocated` does
    /// not include inherited data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Parent>,
    /// The health of the volume's shard. Absent if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthStatus>,
    /// The requests of the last 10 to 20 seconds. Absent if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recent: Option<RecentIo>,
}

/// A deleted volume that can still be undeleted. Its name is free, and other volumes can have it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DeletedVolume {
    /// The volume as it was.
    #[serde(flatten)]
    pub volume: Volume,
    /// The time of the deletion.
    pub deleted: Timestamp,
    /// When the volume is freed, unless the disks need its space earlier.
    pub kept_until: Timestamp,
    /// Disk space used on each replica, in bytes. Null if the shard does not report it.
    pub allocated: Option<u64>,
    /// The volume's snapshots. Their space is not part of `allocated`.
    pub snapshots: SnapshotUse,
}

/// A request to rename a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RenameVolume {
    /// The new name: 1 to 4096 bytes, without `@`.
    #[schema(example = "vol2", min_length = 1, max_length = 4096)]
    pub name: String,
}

/// A request to bring a deleted volume back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UndeleteVolume {
    /// Another name for the volume. Default: the name that it had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "vol1-old", min_length = 1, max_length = 4096)]
    pub name: Option<String>,
}

/// A volume with its disk usage, sessions and leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeDetails {
    /// The volume.
    #[serde(flatten)]
    pub volume: Volume,
    /// Disk space used on each replica, in bytes: a multiple of 64 KiB.
    pub allocated: u64,
    /// The snapshot from which the volume inherits data. Absent if there is none. `allocated` does
    /// not include inherited data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Parent>,
    /// Number of sessions.
    pub sessions: u32,
    /// Number of attached sessions. Null if the shard does not report it.
    #[serde(default)]
    pub attached: Option<u32>,
    /// The node that leads the volume's shard, if any.
    pub leader: Option<String>,
    /// The volume's snapshots. Their space is not part of `allocated`.
    #[serde(default)]
    pub snapshots: SnapshotUse,
    /// Why the volume lacks the snapshot that its schedule asks for. Absent if it lacks none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule_overdue: Option<String>,
    /// How long the volume could be undeleted after a deletion now. Absent if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_deleted_seconds: Option<u64>,
    /// The single writer that keeps other writers out, even while it has no session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "writer 5f0c1a7e9b3d4c6281e0a4d7c2b9f813")]
    pub holder: Option<String>,
    /// The health of the volume's shard. Absent if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthStatus>,
    /// Why the shard is degraded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_reason: Option<String>,
    /// Space available for new data on the shard's fullest replica, in bytes. Absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writable: Option<u64>,
}

impl VolumeDetails {
    /// The free space of the shard, if it is too small to fill the volume.
    #[must_use]
    pub fn insufficient_space(&self) -> Option<u64> {
        self.writable.filter(|free| *free < self.volume.size.saturating_sub(self.allocated))
    }
}

/// A request to create a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateVolume {
    /// The volume's name: 1 to 4096 bytes. From format level 4 on, it must not contain `@`.
    #[schema(example = "vol1", min_length = 1, max_length = 4096)]
    pub name: String,
    /// Size in bytes: a multiple of 512, from 4 KiB to 64 TiB. Default: the cluster's default size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(
        example = 1_073_741_824_u64,
        minimum = 4096,
        maximum = 70_368_744_177_664_u64,
        multiple_of = 512
    )]
    pub size: Option<u64>,
    /// Free text, up to 4096 bytes.
    #[serde(default)]
    #[schema(max_length = 4096)]
    pub description: String,
    /// Name-value pairs for finding the volume.
    #[serde(default)]
    pub labels: Labels,
    /// Makes the volume a clone of `VOLUME@SNAPSHOT`, or of the current content of `VOLUME`. A
    /// clone has the size of its source, so `size` must be absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "vol1@monday", min_length = 1, max_length = 4225)]
    pub source: Option<String>,
    /// How many automatic snapshots to keep for each period. Default: no schedule, also for a
    /// clone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "hourly:24 daily:14")]
    pub snapshot_schedule: Option<String>,
    /// The most requests a second: at least 10. Default, or 0: no limit, also for a clone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 5000, maximum = 1_000_000_000)]
    pub iops_limit: Option<u64>,
    /// The most bytes a second: at least 1 MiB. Default, or 0: no limit, also for a clone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 209_715_200, maximum = 1_099_511_627_776_u64)]
    pub bandwidth_limit: Option<u64>,
}

/// Changes to a volume's properties, as a JSON merge patch (RFC 7396).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateVolume {
    /// The new description. If absent, the description is unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 4096)]
    pub description: Option<String>,
    /// Labels to set. A null value removes the label.
    #[serde(default)]
    pub labels: BTreeMap<String, Option<String>>,
    /// The new snapshot schedule. Null or `none` removes it. If absent, the schedule is unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "hourly:24 daily:14")]
    pub snapshot_schedule: Option<String>,
    /// The most requests a second: at least 10. Null or 0 removes the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 5000, maximum = 1_000_000_000)]
    pub iops_limit: Option<u64>,
    /// The most bytes a second: at least 1 MiB. Null or 0 removes the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = 209_715_200, maximum = 1_099_511_627_776_u64)]
    pub bandwidth_limit: Option<u64>,
}

/// A request to trace the next I/O requests of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TraceVolume {
    /// Number of requests to trace for each attached client.
    #[schema(example = 10, minimum = 1, maximum = 1000)]
    pub requests: u32,
}

/// The response to a trace request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Traced {
    /// Maximum number of requests that will be traced for each attached client.
    pub requests: u32,
    /// Number of attached sessions that will be traced. If 0, nothing is traced.
    pub sessions: u32,
    /// A Jaeger search URL for the volume's traces. Null unless `--jaeger-ui` is set.
    #[schema(example = "http://localhost:16686/search?service=nbd-replica")]
    pub search: Option<String>,
}

/// The single writers of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Writers {
    /// Each writer that writes, waits or could resume, in the order of the queue.
    pub writers: Vec<Writer>,
}

/// A single writer of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Writer {
    /// The writer ID: 32 hexadecimal digits. Null if the writer has none.
    pub id: Option<String>,
    /// Whether it has only read so far. Its first write ends all writers before it.
    pub waiting: bool,
    /// Whether an incoming writer may follow it.
    pub migratable: bool,
    /// Whether it keeps other writers out. False after a clean disconnect.
    pub held: bool,
    /// Whether it is held, and its machine has not answered for the writer timeout.
    pub silent: bool,
}

/// The response to a fence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Fenced {
    /// False if no single writer was attached, or could have resumed.
    pub fenced: bool,
    /// The ID of the fenced writer. Null if it had none.
    pub writer_id: Option<String>,
}

/// A request to resize a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResizeVolume {
    /// New size in bytes: a multiple of 512, from 4 KiB to 64 TiB.
    #[schema(
        example = 2_147_483_648_u64,
        minimum = 4096,
        maximum = 70_368_744_177_664_u64,
        multiple_of = 512
    )]
    pub size: u64,
    /// Allows shrinking, even while clients are attached. Data beyond the new size is lost.
    #[serde(default)]
    pub force: bool,
}
