//! The addresses of the pages.
//!
//! Names travel in the query and not in the path. Browsers resolve the path segments `.` and `..`
//! even if they are encoded, and both are valid volume names.

use nbd_api::{ShardHealth, WarningKind};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// All but the unreserved characters of RFC 3986, and the slash in the names of projects' volumes.
const ENCODED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// The start page. The paths of all other pages begin with it.
pub const START: &str = "/console";
/// The list of volumes.
pub const VOLUMES: &str = "/console/volumes";
/// One volume.
pub const VOLUME: &str = "/console/volumes/show";
/// The charts of one volume.
pub const VOLUME_HISTORY: &str = "/console/volumes/history";
/// The snapshots of one group.
pub const SNAPSHOT_GROUP: &str = "/console/volumes/snapshots/group";
/// The list of deleted volumes that are kept.
pub const DELETED: &str = "/console/volumes/deleted";
/// The list of sessions.
pub const CLIENTS: &str = "/console/clients";
/// The list of shards with their replicas.
pub const SHARDS: &str = "/console/shards";
/// The list of nodes.
pub const NODES: &str = "/console/nodes";
/// One node.
pub const NODE: &str = "/console/nodes/show";
/// The download of a support bundle.
pub const SUPPORT_BUNDLE: &str = "/console/nodes/support-bundle";
/// What uses the disks.
pub const CAPACITY: &str = "/console/capacity";
/// The charts of the cluster, or of one node.
pub const HISTORY: &str = "/console/history";
/// The list of events.
pub const EVENTS: &str = "/console/events";
/// The pages of the manual that have remedies lie below this path, by their file names.
pub const MANUAL: &str = "/console/manual";
/// The list of running operations.
pub const OPERATIONS: &str = "/console/operations";
/// One restore, or one run of a job.
pub const OPERATION: &str = "/console/operations/show";
/// The jobs, the repositories, and the last backup of each volume.
pub const BACKUPS: &str = "/console/backups";
/// The backups of one volume.
pub const VOLUME_BACKUPS: &str = "/console/backups/show";
/// The list of receivers.
pub const NOTIFICATIONS: &str = "/console/notifications";
/// The list of projects with their quotas.
pub const PROJECTS: &str = "/console/projects";
/// The lists of certificates, invitations and tokens.
pub const ACCESS: &str = "/console/access";
/// The login form.
pub const LOGIN: &str = "/console/login";
/// The target of the logout button.
pub const LOGOUT: &str = "/console/logout";

/// Whether the token of a project may use `path`. [`START`] leads it to its volumes.
#[must_use]
pub fn is_for_projects(path: &str) -> bool {
    use crate::action::upkeep::{OVERWRITE, RESTORE};

    path.trim_end_matches('/') == START
        || [BACKUPS, VOLUME_BACKUPS, RESTORE, OVERWRITE, PROJECTS].contains(&path)
        || [VOLUMES, CLIENTS, EVENTS, OPERATIONS].iter().any(|section| is_within(path, section))
}

/// Appends parameters to an address. Omits parameters with an empty value.
#[must_use]
pub fn with(address: &str, parameters: &[(&str, &str)]) -> String {
    let mut link = address.to_owned();
    for (name, value) in parameters.iter().filter(|(_, value)| !value.is_empty()) {
        link.push(if link.contains('?') { '&' } else { '?' });
        link += name;
        link.push('=');
        link.extend(utf8_percent_encode(value, ENCODED));
    }
    link
}

/// The page of a volume.
#[must_use]
pub fn volume(name: &str) -> String {
    with(VOLUME, &[("name", name)])
}

/// The page of a node.
#[must_use]
pub fn node(name: &str) -> String {
    with(NODE, &[("node", name)])
}

pub(crate) fn backups_of(volume: &str) -> String {
    with(VOLUME_BACKUPS, &[("name", volume)])
}

pub(crate) fn operation(id: &str) -> String {
    with(OPERATION, &[("id", id)])
}

pub(crate) fn troubleshooting() -> String {
    [MANUAL, "TROUBLESHOOTING.md"].join("/")
}

/// The row of the manual about a kind of warning, or about an alert.
pub(crate) fn remedy(kind: &str) -> String {
    format!("{}#{}", troubleshooting(), utf8_percent_encode(kind, ENCODED))
}

/// The row of the manual about a shard that is not healthy.
pub(crate) fn remedy_of_shard(shard: &ShardHealth) -> String {
    remedy(shard.problem_kind().unwrap_or(WarningKind::ShardDegraded).into())
}

/// The replicas of one shard.
pub(crate) fn shard(number: impl ToString) -> String {
    with(SHARDS, &[("shard", &number.to_string())])
}

pub(crate) fn history_of_volume(name: &str) -> String {
    with(VOLUME_HISTORY, &[("name", name)])
}

pub(crate) fn history_of_node(name: &str) -> String {
    with(HISTORY, &[("node", name)])
}

/// The events of a volume or a node. An empty name is no filter.
pub(crate) fn events_of(volume: &str, node: &str) -> String {
    with(EVENTS, &[("volume", volume), ("node", node)])
}

/// The page of a volume, with all its snapshots.
pub(crate) fn all_snapshots(volume: &str) -> String {
    with(VOLUME, &[("name", volume), ("snapshots", "all")]) + "#snapshots"
}

pub(crate) fn snapshot_group(id: &str) -> String {
    with(SNAPSHOT_GROUP, &[("id", id)])
}

/// The volumes that have a label.
pub(crate) fn labelled(name: &str, value: &str) -> String {
    with(VOLUMES, &[("label", &format!("{name}={value}"))])
}

/// The sessions of a volume.
pub(crate) fn clients_of(volume: &str) -> String {
    with(CLIENTS, &[("volume", volume)])
}

/// Whether `path` is `section` or lies below it.
#[must_use]
pub fn is_within(path: &str, section: &str) -> bool {
    path.strip_prefix(section).is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '?']))
}
