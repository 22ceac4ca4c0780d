//! What the nodes remember: events, and samples of traffic and space.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{RecentIo, Timestamp};

/// Something that has happened in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// 32 hexadecimal digits. Later events have higher ids.
    pub id: String,
    /// The time by the clock of the process that has noticed the event.
    pub time: Timestamp,
    /// One word for programs, such as `node_down` or `volume_deleted`. Later versions add kinds.
    #[schema(example = "node_down")]
    pub kind: String,
    /// Whether an operator should look at it.
    pub warning: bool,
    /// What has happened, for people.
    pub message: String,
    /// The node that the event is about.
    pub node: Option<String>,
    /// The shard that the event is about.
    pub shard: Option<u32>,
    /// The name that the volume had at that time, cut after 512 bytes.
    pub volume: Option<String>,
    /// Who asked for the change. Null if the cluster has acted by itself.
    pub user: Option<String>,
}

/// One page of events.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Events {
    /// Newest first.
    pub items: Vec<Event>,
    /// The `cursor` for the next page. Absent on the last page.
    pub next: Option<String>,
    /// The nodes that do not answer. Two other nodes have copies of each node's events.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<String>,
}

/// How far a history reaches back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum HistoryRange {
    /// An hour, in steps of 10 seconds.
    #[default]
    Hour,
    /// A day, in steps of 5 minutes.
    Day,
    /// 30 days, in steps of 2 hours.
    Month,
}

impl HistoryRange {
    /// All ranges, shortest first.
    pub const ALL: [Self; 3] = [Self::Hour, Self::Day, Self::Month];

    /// The word in JSON and in the parameter `range`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Hour => "hour",
            Self::Day => "day",
            Self::Month => "month",
        }
    }
}

/// The traffic and the space of the cluster, a node or a volume over time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct History {
    /// How far the points reach back.
    pub range: HistoryRange,
    /// The time that each point covers.
    pub step_seconds: u32,
    /// One point for each step, oldest first. A point without samples has only its time.
    pub points: Vec<HistoryPoint>,
    /// The nodes that do not answer. Two other nodes have copies of each node's samples.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_nodes: Vec<String>,
}

/// The averages of one step. An absent value is unknown, which is not the same as 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HistoryPoint {
    /// The start of the step.
    pub time: Timestamp,
    /// The requests, measured at the leaders. Absent while no shard has a leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub io: Option<RecentIo>,
    /// Bytes of volumes and snapshots. For the cluster, one replica of each shard counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<u64>,
    /// What replicas have copied from other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resync_bytes_per_second: Option<f64>,
}
