//! Tells pods why their volumes do not work, and replaces the pods of failed volumes.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nbd_api::device::{DeviceReport, DeviceState, Devices};
use nbd_api::{HealthStatus, Shard, Volume, Writer};
use nbd_api_client::{new_agent, requests};
use nbd_tls::Tls;
use ureq::Agent;

use crate::events::{Events, Recent};
use crate::installation::{Cause, Installation};
use crate::machines::{are_most_unready, has_mark, is_alive, is_ready};
use crate::objects::{Machine, Pod};

const DRIVER_TIMEOUT: Duration = Duration::from_secs(3);

const DRIVERS_AT_ONCE: usize = 32;

/// Enough for thousands of devices.
const REPORT_BYTES_MAX: u64 = 1 << 20;

/// If a volume fails again and again, its pods are replaced only this often.
const REPLACE_INTERVAL: Duration = Duration::from_mins(5);

/// Each look at a waiting pod costs several calls.
const WAITING_INTERVAL: Duration = Duration::from_secs(15);

/// With less space, the new pod's file system would soon stop as well.
const WRITABLE_BYTES_MIN: u64 = 256 << 20;

pub(crate) struct Claims {
    site: Installation,
    events: Events,
    agent: Agent,
    driver_port: u16,
    replaced: Recent,
    examined: Recent,
}

impl Claims {
    pub(crate) fn new(site: Installation, driver_port: u16) -> Self {
        Self {
            events: Events::new(&site.api),
            site,
            agent: new_agent(Tls::system()),
            driver_port,
            replaced: Recent::new(REPLACE_INTERVAL),
            examined: Recent::new(WAITING_INTERVAL),
        }
    }

    /// The failure of one pod or driver does not hold up the others. The first error is returned.
    pub(crate) fn round(&mut self) -> Result<()> {
        let machines = self.site.machines()?;
        let mut drivers: Vec<Pod> = self.site.own("api/v1", "pods", "nbd-csi-node")?;
        drivers.retain(|pod| pod.status.is_ready() && is_ready(&machines, &pod.spec.node_name));
        let mut results = Vec::new();
        for drivers in drivers.chunks(DRIVERS_AT_ONCE) {
            for (driver, failed) in drivers.iter().zip(self.ask_all(drivers)) {
                let machine = &driver.spec.node_name;
                let done = failed.and_then(|failed| self.repair_all(machine, &failed));
                results.push(done.with_context(|| format!("check the devices of {machine}")));
            }
        }
        for pod in self.site.waiting_pods()? {
            if !self.examined.has(&pod.metadata.uid) {
                self.examined.add(&pod.metadata.uid);
                results.push(self.name_holder(&pod, &machines));
            }
        }
        results.into_iter().collect()
    }

    fn ask_all(&self, drivers: &[Pod]) -> Vec<Result<Vec<DeviceReport>>> {
        thread::scope(|scope| {
            let calls = drivers.iter().map(|pod| scope.spawn(move || self.failed_devices(pod)));
            let calls = Vec::from_iter(calls);
            calls.into_iter().map(|call| call.join().expect("a panic ends the process")).collect()
        })
    }

    fn failed_devices(&self, driver: &Pod) -> Result<Vec<DeviceReport>> {
        let address = SocketAddr::new(driver.status.host_ip.parse()?, self.driver_port);
        let request = self.agent.get(format!("http://{address}/devices"));
        let reply = request.config().timeout_global(Some(DRIVER_TIMEOUT)).build().call();
        let reply = reply.with_context(|| format!("no driver answers at {address}"))?;
        let bytes = reply.into_body().into_with_config().limit(REPORT_BYTES_MAX).read_to_vec()?;
        let report: Devices = serde_json::from_slice(&bytes)
            .with_context(|| format!("another program uses {address}; change driver.httpPort"))?;
        Ok(report.devices.into_iter().filter(|it| it.state == DeviceState::Failed).collect())
    }

    fn repair_all(&mut self, machine: &str, failed: &[DeviceReport]) -> Result<()> {
        let pods = if failed.is_empty() { Vec::new() } else { self.site.pods_on(machine)? };
        let mut results = Vec::new();
        for device in failed {
            results.push(self.repair(machine, device, &pods));
        }
        results.into_iter().collect()
    }

    /// The driver mounts the volume again only after all its pods are gone, so they go together.
    fn repair(&mut self, machine: &str, device: &DeviceReport, pods: &[Pod]) -> Result<()> {
        let volume = &device.volume;
        let (mut users, mut is_written) = (Vec::new(), false);
        for pod in pods.iter().filter(|pod| device.pods.contains(&pod.metadata.uid)) {
            // The report is not authenticated, so Kubernetes must confirm who uses the volume.
            let storage = self.site.storage(pod)?;
            let writes = storage.written.contains(volume);
            if !pod.is_terminating() && (writes || storage.read_only.contains(volume)) {
                is_written |= writes;
                users.push(pod);
            }
        }
        if users.is_empty() {
            return Ok(());
        }
        let key = format!("{machine} {volume}");
        let obstacle =
            if !self.site.deletes_pods || users.iter().any(|it| it.controller().is_none()) {
                Ok(Some("Delete all its pods on this machine; the next one gets a new mount."))
            } else if self.replaced.has(&key) {
                Ok(Some("It has failed again, so the pod is replaced only after some minutes."))
            } else {
                self.obstacle(machine, volume, is_written)
            };
        let advice = obstacle.as_ref().ok().copied().flatten();
        let advice = advice.unwrap_or("The pod is replaced once the volume is usable.");
        let cause = device.reason.as_deref().unwrap_or("the driver names no cause");
        let text = format!("Volume {volume} has failed: {cause:.400}. {advice}");
        for pod in &users {
            self.events.warn(pod, "VolumeFailed", &text);
        }
        if obstacle?.is_some() || are_most_unready(&self.site.machines()?) {
            return Ok(());
        }
        for pod in users {
            if self.site.delete(pod, Cause::VolumeFailed)? {
                let text =
                    format!("The pod was deleted, so that volume {volume} gets a new mount.");
                self.events.inform(pod, "PodReplaced", &text);
            }
        }
        self.replaced.add(&key);
        Ok(())
    }

    fn obstacle(
        &self,
        machine: &str,
        name: &str,
        is_written: bool,
    ) -> Result<Option<&'static str>> {
        let control = self.site.control()?;
        let Some(volume) = control.look_up(&requests::volume(name))? else {
            return Ok(Some("The volume no longer exists. See `nbdctl volume undelete --help`."));
        };
        let shard = control.ask(&requests::shard(volume.shard))?;
        if shard.health == HealthStatus::Down {
            return Ok(Some("The pod is replaced once the shard is up. See `nbdctl health`."));
        }
        if !is_written {
            return Ok(None);
        }
        let writers = control.ask(&requests::volume_writers(name))?.writers;
        Ok(obstacle_to_writes(machine, &volume, &shard, &writers))
    }

    fn name_holder(&mut self, pod: &Pod, machines: &[Machine]) -> Result<()> {
        for volume in self.site.storage(pod)?.written {
            let writers = self.site.control()?.ask(&requests::volume_writers(&volume))?.writers;
            // The target of a migration does not wait for the source.
            let Some(holder) = writers.iter().find(|it| it.held && !it.migratable) else {
                continue;
            };
            let mut names = machines.iter().map(|machine| &machine.metadata.name);
            let text = match names.find(|name| has_mark(holder, name)) {
                Some(name) if *name == pod.spec.node_name => continue,
                Some(name) => format!(
                    "Volume {volume} is in use on machine {name}. This pod starts once the \
                     volume's pods there have ended."
                ),
                None => format!(
                    "Volume {volume} has a writer on an unknown machine. If this pod does not \
                     start, find the writer with `nbdctl session list`."
                ),
            };
            self.events.warn(pod, "VolumeInUse", &text);
        }
        Ok(())
    }
}

/// Why a new pod could not write either.
fn obstacle_to_writes(
    machine: &str,
    volume: &Volume,
    shard: &Shard,
    writers: &[Writer],
) -> Option<&'static str> {
    if volume.fill.is_some() {
        Some("The pod is replaced once the volume is no longer a standby, or unfinished.")
    } else if shard.writable < Some(WRITABLE_BYTES_MIN.min(volume.size)) {
        Some("The pod is replaced once the cluster has free space. See `nbdctl health`.")
    } else if writers.iter().any(|writer| is_alive(writer) && !has_mark(writer, machine)) {
        Some("The pod is replaced once the present writer has left. See `nbdctl session list`.")
    } else {
        None
    }
}
