//! The parts of Kubernetes' objects that the decisions need.

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

/// The kinds of volumes that no pod on another machine can share.
const LOCAL_KINDS: [&str; 7] =
    ["configMap", "downwardAPI", "emptyDir", "hostPath", "image", "projected", "secret"];

#[derive(Debug, Deserialize)]
pub(crate) struct Object<Spec, Status> {
    pub(crate) metadata: Metadata,
    pub(crate) spec: Spec,
    pub(crate) status: Status,
}

/// Kubernetes calls it a node.
pub(crate) type Machine = Object<IgnoredAny, Status>;
pub(crate) type Pod = Object<PodSpec, Status>;
pub(crate) type StatefulSet = Object<IgnoredAny, SetStatus>;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub(crate) name: String,
    pub(crate) uid: String,
    #[serde(default)]
    pub(crate) namespace: String,
    #[serde(default)]
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) generation: Option<u64>,
    pub(crate) deletion_grace_period_seconds: Option<i64>,
    #[serde(default)]
    owner_references: Vec<Owner>,
}

#[derive(Debug, Deserialize)]
struct Owner {
    kind: String,
    #[serde(default)]
    controller: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    phase: String,
    conditions: Vec<Condition>,
    #[serde(rename = "hostIP")]
    pub(crate) host_ip: String,
    #[serde(rename = "containerStatuses")]
    containers: Vec<Container>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Container {
    name: String,
    state: Value,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
    last_transition_time: Option<Timestamp>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub(crate) node_name: String,
    volumes: Vec<PodVolume>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodVolume {
    name: String,
    persistent_volume_claim: Option<ClaimSource>,
    ephemeral: Option<IgnoredAny>,
    /// An inline volume. Some drivers provide secrets this way, and others a network share.
    csi: Option<Value>,
    #[serde(flatten)]
    others: BTreeMap<String, IgnoredAny>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClaimSource {
    claim_name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SetStatus {
    pub(crate) observed_generation: Option<u64>,
    pub(crate) update_revision: Option<String>,
    pub(crate) updated_replicas: u32,
    pub(crate) available_replicas: u32,
}

impl Status {
    pub(crate) fn is_ready(&self) -> bool {
        self.is("Ready")
    }

    /// When the readiness has last changed, by the clock of another machine.
    pub(crate) fn changed_at(&self) -> Option<Timestamp> {
        self.conditions.iter().find(|it| it.kind == "Ready")?.last_transition_time
    }

    fn is(&self, kind: &str) -> bool {
        self.conditions.iter().any(|it| it.kind == kind && it.status == "True")
    }
}

impl Pod {
    /// The kind of the controller that would replace the pod. A static pod belongs to its machine.
    pub(crate) fn controller(&self) -> Option<&str> {
        let mut owners = self.metadata.owner_references.iter();
        owners.find(|it| it.controller && it.kind != "Node").map(|it| it.kind.as_str())
    }

    pub(crate) const fn is_terminating(&self) -> bool {
        self.metadata.deletion_grace_period_seconds.is_some()
    }

    /// Whether the pod has finished, or only a finalizer keeps it.
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
            || self.metadata.deletion_grace_period_seconds == Some(0)
    }

    /// Whether `container` has not started yet, or waits after repeated crashes.
    pub(crate) fn is_stuck(&self, container: &str) -> bool {
        let status = self.status.containers.iter().find(|it| it.name == container);
        let waits = status.map(|it| &it.state["waiting"]);
        if self.status.phase == "Pending" {
            waits.is_none_or(Value::is_object)
        } else {
            waits.is_some_and(|it| it["reason"] == "CrashLoopBackOff")
        }
    }

    /// The kubelet sets this condition only after it has mounted all volumes.
    pub(crate) fn may_wait_for_mount(&self) -> bool {
        !self.is_terminating() && !self.status.is("PodReadyToStartContainers")
    }

    pub(crate) fn claim_names(&self) -> impl Iterator<Item = String> {
        self.spec.volumes.iter().filter_map(|volume| match &volume.persistent_volume_claim {
            Some(source) => Some(source.claim_name.clone()),
            None => volume.ephemeral.map(|_| format!("{}-{}", self.metadata.name, volume.name)),
        })
    }

    /// Whether the pod names network storage without a claim, such as an iSCSI target.
    pub(crate) fn has_direct_storage(&self) -> bool {
        let mut kinds = self.spec.volumes.iter().flat_map(|volume| volume.others.keys());
        let mut inline = self.spec.volumes.iter().filter_map(|volume| volume.csi.as_ref());
        kinds.any(|kind| !LOCAL_KINDS.contains(&kind.as_str()))
            || inline.any(|source| source["readOnly"].as_bool() != Some(true))
    }
}

impl fmt::Display for Pod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.metadata.namespace, self.metadata.name)
    }
}
