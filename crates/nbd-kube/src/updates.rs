//! Evicts the outdated pods of nodes, one at a time.

use anyhow::Result;
use metrics::gauge;
use nbd_api::StopCheck;
use nbd_api_client::requests;

use crate::events::Events;
use crate::installation::{Cause, Installation};
use crate::machines::{are_most_unready, is_ready};
use crate::objects::{Machine, Pod, StatefulSet};

const PROGRAM: &str = "nbd-replica";

const NODE_LABEL: &str = "cinderblock/node";

/// Each update waits for its new pods. Only a longer wait, by default two minutes, gets an event.
pub(crate) const QUIET_ROUNDS: u64 = 24;

pub(crate) struct Updates {
    site: Installation,
    events: Events,
    blocked_rounds: u64,
}

/// A node of the chart, which has its own StatefulSet.
struct Node<'a> {
    name: &'a str,
    set: &'a StatefulSet,
    pod: Option<&'a Pod>,
}

impl Updates {
    pub(crate) fn new(site: Installation) -> Self {
        Self { events: Events::new(&site.api), site, blocked_rounds: 0 }
    }

    pub(crate) fn round(&mut self) -> Result<()> {
        let sets: Vec<StatefulSet> = self.site.own("apis/apps/v1", "statefulsets", PROGRAM)?;
        // The status names the new revision only after the controller has seen the new template.
        if sets.iter().any(|set| set.status.observed_generation != set.metadata.generation) {
            return Ok(());
        }
        let pods: Vec<Pod> = self.site.own("api/v1", "pods", PROGRAM)?;
        let nodes = Vec::from_iter(sets.iter().filter_map(|set| {
            let name = set.metadata.labels.get(NODE_LABEL)?;
            let pod = pods.iter().find(|pod| pod.metadata.labels.get(NODE_LABEL) == Some(name));
            Some(Node { name, set, pod })
        }));
        let outdated = nodes.iter().filter(|node| node.is_outdated());
        gauge!("nbd_kube_nodes_outdated").set(outdated.clone().count() as f64);
        // A broken pod goes first, because the update may repair it. Two instances of the service
        // choose the same pod.
        let next = outdated.min_by_key(|node| (!node.is_stuck(), node.is_available(), node.name));
        if let Some(&Node { name, pod: Some(pod), .. }) = next
            && let Some(why) = self.evict(name, pod, &nodes)?
        {
            self.blocked_rounds += 1;
            if self.blocked_rounds >= QUIET_ROUNDS {
                let text = format!("Node {name} waits for its update: {why}");
                self.events.warn(pod, "UpdateBlocked", &text);
            }
        } else {
            self.blocked_rounds = 0;
        }
        gauge!("nbd_kube_update_blocked").set(f64::from(self.blocked_rounds > 0));
        Ok(())
    }

    /// Returns the reason if the pod must keep running.
    fn evict(&mut self, name: &str, pod: &Pod, nodes: &[Node<'_>]) -> Result<Option<String>> {
        if let Some(why) = obstacle(name, pod, nodes, &self.site.machines()?) {
            return Ok(Some(why));
        }
        // A stuck node serves nothing, and the cluster may be unable to answer without it.
        let cause = if pod.is_stuck(PROGRAM) {
            Cause::UpdateOfStuck
        } else {
            let check = self.site.control()?.ask(&requests::ok_to_stop(&[name.to_owned()]))?;
            if !check.ok {
                return Ok(Some(refusal(&check)));
            }
            Cause::Update
        };
        match self.site.delete(pod, cause) {
            Ok(true) => self.events.inform(pod, "NodeUpdating", "The outdated pod is replaced."),
            Ok(false) => {}
            // The disruption budget forbids the eviction.
            Err(error) if error.status() == Some(429) => return Ok(Some(error.to_string())),
            Err(error) => return Err(error.into()),
        }
        Ok(None)
    }
}

impl Node<'_> {
    fn is_outdated(&self) -> bool {
        let revision = self.pod.and_then(|pod| pod.metadata.labels.get("controller-revision-hash"));
        revision.zip(self.set.status.update_revision.as_ref()).is_some_and(|(has, new)| has != new)
    }

    fn is_stuck(&self) -> bool {
        self.pod.is_none_or(|pod| pod.is_stuck(PROGRAM))
    }

    /// A pod is available only after `minReadySeconds`, so an early crash stops the update.
    fn is_available(&self) -> bool {
        let status = &self.set.status;
        // The status may still describe the previous pod.
        let is_counted = self.is_outdated() || status.updated_replicas > 0;
        let is_ready = self.pod.is_some_and(|pod| pod.status.is_ready() && !pod.is_terminating());
        is_ready && is_counted && status.available_replicas > 0
    }
}

/// What in Kubernetes forbids the eviction of `pod`, which runs the node `name`.
fn obstacle(name: &str, pod: &Pod, nodes: &[Node<'_>], machines: &[Machine]) -> Option<String> {
    let machine = &pod.spec.node_name;
    if are_most_unready(machines) {
        Some("most machines are not ready.".to_owned())
    } else if !machine.is_empty() && !is_ready(machines, machine) {
        Some(format!("machine {machine} is not ready. Repair it, or remove the node."))
    } else if pod.is_terminating() {
        Some("its old pod has not ended yet.".to_owned())
    } else if pod.is_stuck(PROGRAM) {
        // New pods need a majority to become ready, so they only have to run.
        let other = nodes.iter().find(|node| !node.is_outdated() && node.is_stuck())?.name;
        Some(format!("node {other} does not run. See the events and the log of its pod."))
    } else {
        let other = nodes.iter().find(|node| node.name != name && !node.is_available())?.name;
        Some(format!("node {other} is not ready. See the events and the log of its pod."))
    }
}

fn refusal(check: &StopCheck) -> String {
    let reason = check.blockers.first().map_or("a shard needs it", |it| it.reason.as_str());
    if check.blockers.iter().all(|it| it.others_healthy) {
        format!("{reason}. To accept a pause of I/O, delete this pod.")
    } else {
        format!("{reason}. See `nbdctl health`.")
    }
}
