//! The parameters of storage classes, attribute classes and snapshot classes.

use std::collections::HashMap;

use nbd_access::Project;
use nbd_api::kubernetes::{CLAIM_LABEL, CLASS_LABEL, MIGRATABLE, NAMESPACE_LABEL};
use nbd_api::{Labels, UpdateVolume, VolumeSettings};
use nbd_api_client::{SETTING_OPTIONS, set_option};
use tonic::{Result, Status};

pub(crate) type Parameters = HashMap<String, String>;

pub(crate) const PROJECT: &str = "project";

/// The name of the storage class itself, which the provisioner does not pass on.
pub(crate) const CLASS: &str = "class";

pub(crate) const ENCRYPTED: &str = "encrypted";

const DEFAULT_PROJECT: &str = "kubernetes";

/// The prefix of the parameters that the sidecars add.
const RESERVED: &str = "csi.storage.k8s.io/";

/// Those of them that become labels.
const LABELS: [(&str, &str); 6] = [
    ("pvc/name", CLAIM_LABEL),
    ("pvc/namespace", NAMESPACE_LABEL),
    ("volumesnapshot/name", "kubernetes/snapshot"),
    ("volumesnapshot/namespace", NAMESPACE_LABEL),
    ("volumegroupsnapshot/name", "kubernetes/group-snapshot"),
    ("volumegroupsnapshot/namespace", NAMESPACE_LABEL),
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

/// What Kubernetes stores with the volume, and gives to the nodes.
pub(crate) fn context(parameters: &Parameters) -> Result<Parameters> {
    let entry = (MIGRATABLE.to_owned(), "true".to_owned());
    Ok(is_true(parameters, MIGRATABLE)?.then_some(entry).into_iter().collect())
}

pub(crate) fn is_true(parameters: &Parameters, name: &str) -> Result<bool> {
    match parameters.get(name).map(|value| value.trim()) {
        None | Some("false") => Ok(false),
        Some("true") => Ok(true),
        Some(_) => Err(invalid(name, "expected true or false")),
    }
}

/// The parameters that can change after a volume was created.
pub(crate) fn settings(parameters: &Parameters) -> Result<VolumeSettings> {
    let mut settings = VolumeSettings::default();
    for name in SETTING_OPTIONS {
        let Some(value) = parameters.get(name) else { continue };
        set_option(&mut settings, name, value.trim()).map_err(|why| invalid(name, &why))?;
    }
    Ok(settings)
}

/// No parameter sets the description, so a volume keeps its own.
pub(crate) fn change(settings: VolumeSettings) -> UpdateVolume {
    UpdateVolume { description: None, ..settings.into() }
}

pub(crate) fn labels(parameters: &Parameters) -> Labels {
    let value = |name| parameters.get(&format!("{RESERVED}{name}")).cloned();
    let class = parameters.get(CLASS).map(|name| (CLASS_LABEL.to_owned(), name.clone()));
    LABELS
        .into_iter()
        .filter_map(|(name, label)| Some((label.to_owned(), value(name)?)))
        .chain(class)
        .collect()
}

fn invalid(name: &str, why: &str) -> Status {
    Status::invalid_argument(format!("invalid parameter {name}: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(pairs: &[(&str, &str)]) -> Parameters {
        pairs.iter().map(|&(name, value)| (name.into(), value.into())).collect()
    }

    fn refusal<T>(result: Result<T>) -> String {
        let status = result.map(drop).unwrap_err();
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
        status.message().to_owned()
    }

    #[test]
    fn a_typing_error_is_refused_with_the_known_names() {
        only(&given(&[("iops", "1"), ("csi.storage.k8s.io/fstype", "xfs")]), &SETTING_OPTIONS)
            .unwrap();
        assert_eq!(
            refusal(only(&given(&[("iop", "1"), ("zone", "a")]), &SETTING_OPTIONS)),
            "unknown parameter \"iop\": this class takes snapshots, iops, bandwidth"
        );
        assert!(refusal(only(&given(&[("iops", "1")]), &[])).ends_with("takes none"));
    }

    #[test]
    fn only_the_given_settings_change() {
        assert_eq!(change(settings(&given(&[])).unwrap()), UpdateVolume::default());
        let all = given(&[("snapshots", "daily:7\n"), ("iops", " 0"), ("bandwidth", "2MiB/s")]);
        let expected = UpdateVolume {
            snapshot_schedule: Some("daily:7".to_owned()),
            iops_limit: Some(0),
            bandwidth_limit: Some(2 << 20),
            ..UpdateVolume::default()
        };
        assert_eq!(change(settings(&all).unwrap()), expected);
    }

    #[test]
    fn an_invalid_value_names_its_parameter() {
        for (name, value) in [("iops", "-1"), ("iops", "1.5"), ("iops", ""), ("bandwidth", "fast")]
        {
            let message = refusal(settings(&given(&[(name, value)])));
            assert!(message.starts_with(&format!("invalid parameter {name}: ")), "{message}");
        }
        assert!(refusal(project(&given(&[(PROJECT, "a/b")]))).contains("parameter project"));
    }

    #[test]
    fn a_claim_gets_the_default_project_and_labels_with_its_name() {
        let claim = given(&[("csi.storage.k8s.io/pvc/name", "db"), ("pvc/namespace", "other")]);
        assert_eq!(project(&claim).unwrap().to_string(), "kubernetes");
        assert_eq!(labels(&claim), Labels::from([("kubernetes/claim".into(), "db".into())]));
    }
}
