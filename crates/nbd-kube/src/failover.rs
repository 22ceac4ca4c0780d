//! Fences the volumes of a lost machine, and then deletes its pods by force.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use jiff::Timestamp;
use metrics::{counter, gauge};
use nbd_api::Writer;
use nbd_api_client::{Client, requests};
use tracing::info;

use crate::events::Events;
use crate::installation::{Cause, Installation, Storage};
use crate::machines::{Outages, are_most_unready, has_mark, is_alive};
use crate::objects::Pod;

pub(crate) struct Failover {
    site: Installation,
    events: Events,
    outages: Outages,
    listed_at: Option<Instant>,
    /// The UIDs of the pods that each lost machine had at first. Later ones were put there in spite
    /// of the loss, as their successors would be.
    stranded: BTreeMap<String, BTreeSet<String>>,
}

impl Failover {
    pub(crate) fn new(site: Installation, lost_after: Duration) -> Self {
        let (events, outages) = (Events::new(&site.api), Outages::new(lost_after));
        Self { site, events, outages, listed_at: None, stranded: BTreeMap::new() }
    }

    /// The failure of one pod does not hold up the others. The first error is returned.
    pub(crate) fn round(&mut self) -> Result<()> {
        self.observe()?;
        let lost = self.outages.names().filter(|name| self.outages.is_lost(name));
        let lost = Vec::from_iter(lost.map(str::to_owned));
        gauge!("nbd_kube_machines_lost").set(lost.len() as f64);
        self.stranded.retain(|machine, _| lost.contains(machine));
        let mut pods = Vec::new();
        for machine in &lost {
            let found = self.site.pods_on(machine)?;
            let uids = || found.iter().map(|pod| pod.metadata.uid.clone()).collect();
            self.stranded.entry(machine.clone()).or_insert_with(uids);
            pods.extend(found);
        }
        let mut results = Vec::new();
        for pod in &pods {
            results.push(self.replace(pod).with_context(|| format!("replace pod {pod}")));
        }
        if self.site.deletes_pods && !lost.is_empty() {
            for pod in self.site.waiting_pods()? {
                if !pods.iter().any(|other| share_claim(&pod, other)) {
                    results.push(self.free_volumes(&pod, &lost));
                }
            }
        }
        results.into_iter().collect()
    }

    fn observe(&mut self) -> Result<()> {
        let previous = self.listed_at.take();
        let machines = self.site.machines()?;
        let passed = previous.map(|at| at.elapsed()).unwrap_or_default();
        self.listed_at = Some(Instant::now());
        self.outages.observe(&machines, passed, Timestamp::now());
        gauge!("nbd_kube_deletions_suspended").set(f64::from(are_most_unready(&machines)));
        Ok(())
    }

    /// A round can take long, so each fence needs a new look at the machines.
    fn is_still_lost(&mut self, machine: &str) -> Result<bool> {
        self.observe()?;
        Ok(self.outages.is_lost(machine))
    }

    fn replace(&mut self, pod: &Pod) -> Result<()> {
        let (machine, storage) = (&pod.spec.node_name, self.site.storage(pod)?);
        if storage.written.is_empty() && storage.read_only.is_empty() {
            return Ok(());
        }
        if let Some(why) = self.reason_to_stay(pod, &storage) {
            self.explain(pod, why);
            return Ok(());
        }
        let control = self.site.control()?;
        let mut fences = Vec::new();
        for volume in &storage.written {
            let writers = control.ask(&requests::volume_writers(volume))?.writers;
            let Some(ids) = writers_to_fence(writers, machine, &self.outages) else {
                let why = format!(
                    "Volume {volume} has a living writer on an unknown machine. If \
                     `nbdctl session list` shows this one, run `nbdctl volume fence` on the volume."
                );
                self.explain(pod, &why);
                return Ok(());
            };
            fences.extend(ids.into_iter().map(|id| (volume, id)));
        }
        if !self.is_still_lost(machine)? {
            return Ok(());
        }
        for (volume, id) in fences {
            fence(&control, volume, &id)?;
        }
        if self.site.delete(pod, Cause::MachineLost)? {
            let text = format!("Machine {machine} is lost. The pod was fenced and then deleted.");
            self.events.warn(pod, "MachineLost", &text);
        }
        Ok(())
    }

    /// Kubernetes or a person may have deleted the previous pod, while its device lives on.
    fn free_volumes(&mut self, waiting: &Pod, lost: &[String]) -> Result<()> {
        for volume in self.site.storage(waiting)?.written {
            let control = self.site.control()?;
            for writer in control.ask(&requests::volume_writers(&volume))?.writers {
                if let Some(machine) = lost.iter().find(|machine| has_mark(&writer, machine))
                    && let Some(id) = &writer.id
                    && self.is_still_lost(machine)?
                {
                    fence(&control, &volume, id)?;
                }
            }
        }
        Ok(())
    }

    fn reason_to_stay(&self, pod: &Pod, storage: &Storage) -> Option<&'static str> {
        if !self.site.deletes_pods {
            Some("The value kube.deletePods is off. Fence the pod's volumes, and then delete it.")
        } else if matches!(pod.controller(), None | Some("DaemonSet")) {
            Some("No controller would start the pod on another machine.")
        } else if storage.has_foreign {
            Some("Its other storage cannot be fenced. Turn the machine off, and delete the pod.")
        } else if !self.stranded.values().any(|uids| uids.contains(&pod.metadata.uid)) {
            Some("It was put there after the loss. Check its nodeName and its tolerations.")
        } else {
            None
        }
    }

    fn explain(&mut self, pod: &Pod, why: &str) {
        let text = format!("Machine {} is lost, but the pod stays. {why}", pod.spec.node_name);
        self.events.warn(pod, "PodNotMoved", &text);
    }
}

/// The IDs of the writers that may be on the machine `lost`. Returns `None` if a living writer has
/// no known mark, because it can be either the old pod or its successor.
fn writers_to_fence(writers: Vec<Writer>, lost: &str, known: &Outages) -> Option<Vec<String>> {
    let mut ids = Vec::new();
    for writer in writers {
        let machine = known.names().find(|machine| has_mark(&writer, machine));
        match machine {
            Some(machine) if machine != lost => {}
            None if is_alive(&writer) => return None,
            // The driver always sets an ID, so a writer without one is not the pod's.
            _ => ids.extend(writer.id),
        }
    }
    Some(ids)
}

fn share_claim(one: &Pod, other: &Pod) -> bool {
    one.metadata.namespace == other.metadata.namespace
        && one.claim_names().any(|claim| other.claim_names().any(|it| it == claim))
}

fn fence(control: &Client, volume: &str, id: &str) -> Result<()> {
    let reply = control.ask(&requests::fence_writer(volume, id));
    if reply.with_context(|| format!("fence volume {volume}"))?.fenced {
        counter!("nbd_kube_fences_total").increment(1);
        info!(volume, writer = id, "fenced the writer of a lost machine");
    }
    Ok(())
}
