//! What uses the disk space, and how long the rest lasts.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ListedVolume;

/// The space of the cluster. Its own figures count one replica of each volume.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Capacity {
    /// Bytes of volumes, snapshots and the deleted volumes that are kept.
    pub used: u64,
    /// `used`, and the bytes of new data for which all replicas have space.
    pub usable: u64,
    /// The sizes of all volumes. Above `usable`, they cannot all be filled.
    pub provisioned: u64,
    /// When the first node is full. Null if no node fills within 10 years.
    pub days_until_full: Option<f64>,
    /// The samples do not suffice for `days_until_full` yet.
    #[serde(default)]
    pub is_trend_unknown: bool,
    /// The nodes that answer, by name.
    pub nodes: Vec<NodeCapacity>,
    /// The 10 volumes that use the most space.
    pub largest: Vec<ListedVolume>,
    /// Unreachable shards, whose volumes are not counted.
    #[serde(default)]
    pub missing_shards: Vec<u32>,
    /// The nodes that do not answer, or run an earlier release.
    #[serde(default)]
    pub missing_nodes: Vec<String>,
}

/// The disk of a node. `volumes`, `snapshots`, `deleted`, `log`, `other` and `free` divide `size`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeCapacity {
    /// The node's name.
    pub node: String,
    /// Bytes of the file system, or the node's `--capacity`.
    pub size: u64,
    /// The present data of its volumes.
    pub volumes: u64,
    /// The earlier data that only snapshots need.
    pub snapshots: u64,
    /// The deleted volumes that are kept. Also volumes, snapshots and moved replicas whose space is
    /// being freed.
    pub deleted: u64,
    /// The files of the log.
    pub log: u64,
    /// Other files on the file system, metadata, and the space that the node keeps in reserve.
    pub other: u64,
    /// Space available for new data.
    pub free: u64,
    /// The sizes of its volumes.
    pub provisioned: u64,
    /// When the node is full, at the growth of the last day. Null without growth, or with less than
    /// half an hour of samples.
    pub days_until_full: Option<f64>,
    /// The samples do not suffice for `days_until_full` yet.
    #[serde(default)]
    pub is_trend_unknown: bool,
}

impl Capacity {
    /// When the first node is full, for people.
    #[must_use]
    pub fn forecast(&self) -> String {
        if self.is_trend_unknown { UNKNOWN.to_owned() } else { forecast(self.days_until_full) }
    }
}

impl NodeCapacity {
    /// When the node is full, for people.
    #[must_use]
    pub fn forecast(&self) -> String {
        if self.is_trend_unknown { UNKNOWN.to_owned() } else { forecast(self.days_until_full) }
    }
}

const UNKNOWN: &str = "not known yet";

/// Says when a disk is full, for people.
#[must_use]
pub fn forecast(days_until_full: Option<f64>) -> String {
    match days_until_full {
        None => "not in sight".to_owned(),
        Some(days) if days * 24.0 < 2.0 => "within 2 hours".to_owned(),
        Some(days) if days < 2.0 => format!("in {:.0} hours", days * 24.0),
        Some(days) => format!("in {days:.0} days"),
    }
}
