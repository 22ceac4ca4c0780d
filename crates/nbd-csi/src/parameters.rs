//! The parameters of storage classes, attribute classes and snapshot classes.

use std::collections::HashMap;

use nbd_access::Project;
use nbd_api::{Labels, UpdateVolume};
use nbd_api_client::parse_bandwidth;
use tonic::{Result, Status};

pub(crate) type Parameters = HashMap<String, String>;

pub(crate) const PROJECT: &str = "project";

/// The parameters that can change after a volume was created.
pub(crate) const SETTINGS: [&str; 3] = ["snapshots", "iops", "bandwidth"];

const DEFAULT_PROJECT: &str = "kubernetes";

/// The prefix of the parameters that the sidecars add.
const RESERVED: &str = "csi.storage.k8s.io/";

/// Those of them that become labels.
const LABELS: [(&str, &str); 4] = [
    ("pvc/name", "kubernetes/claim"),
    ("pvc/namespace", "kubernetes/namespace"),
    ("volumesnapshot/name", "kubernetes/snapshot"),
    ("volumesnapshot/namespace", "kubernetes/namespace"),
];

/// Refuses other parameters than `known`, so that a typing error does not go unnoticed.
pub(crate) fn only(parameters: &Parameters, known: &[&str]) -> Result<()> {
    let is_unknown = |name: &&String| !name.starts_with(RESERVED) && !known.contains(&&***name);
    let Some(name) = parameters.keys().filter(is_unknown).min() else { return Ok(()) };
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    Err(Status::invalid_argument(format!("unknown parameter {name:?}: this class takes {known}")))
}

pub(crate) fn project(parameters: &Parameters) -> Result<Project> {
    let project = parameters.get(PROJECT).map_or(DEFAULT_PROJECT, String::as_str);
    project.parse::<Project>().map_err(|why| invalid(PROJECT, &why.to_string()))
}

/// The control API checks the ranges and the schedule before it changes anything.
pub(crate) fn settings(parameters: &Parameters) -> Result<UpdateVolume> {
    let [schedule, iops, bandwidth] = SETTINGS.map(|name| parameters.get(name).map(|it| it.trim()));
    let (iops, bandwidth) = (iops.map(str::parse), bandwidth.map(parse_bandwidth));
    Ok(UpdateVolume {
        snapshot_schedule: schedule.map(str::to_owned),
        iops_limit: iops.transpose().map_err(|_| invalid("iops", "use a whole number"))?,
        bandwidth_limit: bandwidth.transpose().map_err(|why| invalid("bandwidth", &why))?,
        ..UpdateVolume::default()
    })
}

pub(crate) fn labels(parameters: &Parameters) -> Labels {
    let value = |name| parameters.get(&format!("{RESERVED}{name}")).cloned();
    LABELS.into_iter().filter_map(|(name, label)| Some((label.to_owned(), value(name)?))).collect()
}

fn invalid(name: &str, why: &str) -> Status {
    Status::invalid_argument(format!("invalid parameter {name}: {why}"))
}
