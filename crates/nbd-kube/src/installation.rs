//! The calls to Kubernetes and to the control API that the duties share.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use metrics::counter;
use nbd_api::kubernetes::Handle;
use nbd_api_client::{Client, Server, Token};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::api::{Api, escape, namespaced};
use crate::objects::{Machine, Pod};

/// The control API may have been on the lost machine, and the next round can reach another one.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(10);

/// One installation of the chart.
#[derive(Debug, Clone)]
pub(crate) struct Installation {
    pub(crate) api: Api,
    pub(crate) namespace: String,
    pub(crate) driver_name: String,
    pub(crate) server: Server,
    pub(crate) token_secret: String,
    pub(crate) tls: Option<PathBuf>,
    /// Whether the pods of users may be deleted, and their volumes fenced.
    pub(crate) deletes_pods: bool,
}

/// The storage of a pod.
#[derive(Debug, Default)]
pub(crate) struct Storage {
    /// The volumes that the driver attaches as their writer.
    pub(crate) written: Vec<String>,
    pub(crate) read_only: Vec<String>,
    /// Whether the pod also has storage that this service cannot fence.
    pub(crate) has_foreign: bool,
}

/// Why a pod is deleted, which also decides how.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Cause {
    MachineLost,
    VolumeFailed,
    Update,
    /// With several broken nodes, the disruption budget would forbid each eviction.
    UpdateOfStuck,
}

impl Installation {
    /// A client with the current token and certificates. Both may appear after the start.
    pub(crate) fn control(&self) -> Result<Client> {
        let from = format!("the Secret {}", self.token_secret);
        let secret =
            self.required(&namespaced(&self.namespace, &["secrets", &self.token_secret]))?;
        let token = secret["data"]["token"].as_str().and_then(|it| STANDARD.decode(it).ok());
        let token = token.with_context(|| format!("{from} lacks the key `token`"))?;
        let token = Token::new(&String::from_utf8_lossy(&token), &from)?;
        let server = self.server.clone().with_default_scheme(self.tls.is_some());
        Ok(Client::new(server, Some(token), self.tls.as_deref())?.with_timeout(CONTROL_TIMEOUT))
    }

    pub(crate) fn machines(&self) -> Result<Vec<Machine>> {
        Ok(self.api.list("/api/v1/nodes", &[])?)
    }

    pub(crate) fn pods_on(&self, machine: &str) -> Result<Vec<Pod>> {
        self.pods(&format!("spec.nodeName={machine}"))
    }

    /// The pods that have a machine, but perhaps not yet their volumes.
    pub(crate) fn waiting_pods(&self) -> Result<Vec<Pod>> {
        let mut pods = self.pods("status.phase=Pending,spec.nodeName!=")?;
        pods.retain(Pod::may_wait_for_mount);
        Ok(pods)
    }

    /// The chart's objects for one program. `group` is a path such as `apis/apps/v1`.
    pub(crate) fn own<T: DeserializeOwned>(
        &self,
        group: &str,
        kind: &str,
        program: &str,
    ) -> Result<Vec<T>> {
        let path = format!("/{group}/namespaces/{}/{kind}", escape(&self.namespace));
        let selector = format!("app.kubernetes.io/name={program}");
        Ok(self.api.list(&path, &[("labelSelector", selector.as_str())])?)
    }

    pub(crate) fn storage(&self, pod: &Pod) -> Result<Storage> {
        let mut storage = Storage { has_foreign: pod.has_direct_storage(), ..Storage::default() };
        for claim in pod.claim_names() {
            let spec = self.volume_spec(&pod.metadata.namespace, &claim)?;
            let is_ours = spec["csi"]["driver"] == self.driver_name.as_str();
            // The kubelet passes only the first access mode to the driver.
            let is_read_only = spec["accessModes"][0] == "ReadOnlyMany";
            let handle = spec["csi"]["volumeHandle"].as_str().filter(|_| is_ours);
            match handle.map(|text| Handle::parse(text).volume) {
                Some(volume) if is_read_only => storage.read_only.push(volume.to_owned()),
                Some(volume) => storage.written.push(volume.to_owned()),
                None => storage.has_foreign = true,
            }
        }
        Ok(storage)
    }

    /// Returns false if the pod is gone already. A successor with the same name is never hit.
    pub(crate) fn delete(&self, pod: &Pod, cause: Cause) -> Result<bool, crate::api::Error> {
        let path = namespaced(&pod.metadata.namespace, &["pods", &pod.metadata.name]);
        let mut options = json!({"preconditions": {"uid": pod.metadata.uid}});
        let (label, reply) = match cause {
            Cause::MachineLost => {
                options["gracePeriodSeconds"] = json!(0);
                ("machine_lost", self.api.delete(&path, &options))
            }
            Cause::VolumeFailed => ("volume_failed", self.api.delete(&path, &options)),
            Cause::UpdateOfStuck => ("update", self.api.delete(&path, &options)),
            Cause::Update => {
                let eviction = json!({
                    "apiVersion": "policy/v1",
                    "kind": "Eviction",
                    "metadata": {"name": pod.metadata.name},
                    "deleteOptions": options,
                });
                ("update", self.api.create(&format!("{path}/eviction"), &eviction))
            }
        };
        if reply.as_ref().is_err_and(|error| matches!(error.status(), Some(404 | 409))) {
            return Ok(false);
        }
        reply?;
        counter!("nbd_kube_pods_deleted_total", "cause" => label).increment(1);
        Ok(true)
    }

    fn pods(&self, selector: &str) -> Result<Vec<Pod>> {
        let mut pods: Vec<Pod> = self.api.list("/api/v1/pods", &[("fieldSelector", selector)])?;
        pods.retain(|pod| !pod.has_ended() && pod.claim_names().next().is_some());
        Ok(pods)
    }

    /// The specification of a claim's PersistentVolume. It is null if there is none.
    fn volume_spec(&self, namespace: &str, claim: &str) -> Result<Value> {
        let path = namespaced(namespace, &["persistentvolumeclaims", claim]);
        let claim: Value = self.api.get(&path)?.unwrap_or_default();
        // A user can name any volume in a claim. Only the binding proves that it is the user's.
        let name = claim["spec"]["volumeName"].as_str();
        let Some(name) = name.filter(|_| claim["status"]["phase"] == "Bound") else {
            return Ok(Value::Null);
        };
        Ok(self.required(&format!("/api/v1/persistentvolumes/{}", escape(name)))?["spec"].clone())
    }

    fn required(&self, path: &str) -> Result<Value> {
        self.api.get::<Value>(path)?.with_context(|| format!("Kubernetes has no object {path}"))
    }
}
