//! Derives which machines can restart, and what prevents a restart now.

use std::collections::BTreeMap;

use nbd_api::HealthStatus;
use nbd_api::restart::{MachineProcesses, RestartStatus, RunningProcess};
use nbd_map::restart::has_expired;
use nbd_model::cluster_map::{DiskName, RestartOrder, RestartStage};
use nbd_planted::{Fault, is_planted};

use super::Overview;
use super::majority::{unreliability, voters};

/// The smallest shard that keeps its majority without one voter.
const VOTERS_MIN: usize = 3;

impl Overview {
    /// `controls` has each enrolled machine, with its control API if that answers.
    pub fn restart_status(
        &self,
        controls: &BTreeMap<String, Option<RunningProcess>>,
    ) -> RestartStatus {
        let (machines, skipped) = self.machine_processes(controls);
        let mut blockers = Vec::new();
        for machine in &machines {
            let name = &machine.machine;
            if self.restart_order(name).is_some_and(|order| is_restarting(machine, order)) {
                blockers.push(format!("machine {name} is restarting"));
            } else if machine.node.is_none() {
                blockers.push(format!("node {name} is down"));
            }
        }
        blockers.extend(self.missing().iter().map(|shard| format!("shard {shard} has no leader")));
        let mut small_shards = Vec::new();
        for (shard, reply) in self.answering() {
            let view = self.view(shard, reply);
            let is_small = voters(&view.members).count() < VOTERS_MIN;
            small_shards.extend(is_small.then_some(shard.0));
            // A small shard also counts as degraded for its size, which `force` accepts.
            let reason = view.reason.filter(|_| !is_small || view.health == HealthStatus::Down);
            let reason = voters(&view.members).find_map(unreliability).or(reason);
            blockers.extend(reason.map(|reason| format!("shard {shard} is degraded: {reason}")));
        }
        let map_version = self.map.as_ref().map_or(0, |map| map.version);
        let restarts = |server: &str| {
            machines.iter().any(|it| DiskName::of_node(&it.machine, server).is_some())
        };
        let outdated = self.volumes_of_outdated_clients(true, restarts);
        let outdated_clients = outdated.into_iter().map(str::to_owned).collect();
        RestartStatus { map_version, machines, skipped, blockers, small_shards, outdated_clients }
    }

    /// The machines that obey orders, and the names of the other processes.
    fn machine_processes(
        &self,
        controls: &BTreeMap<String, Option<RunningProcess>>,
    ) -> (Vec<MachineProcesses>, Vec<String>) {
        let (mut machines, mut skipped) = (Vec::new(), Vec::new());
        let mut balancers = self.running_balancers();
        let mut last_machine = None;
        for name in self.nodes_by_machine() {
            let node = self.nodes[name].answer.as_ref().ok();
            let machine = self.machines.owner_of(name).unwrap_or(name);
            if !node.map_or_else(|| controls.contains_key(machine), |it| it.restart_instance != 0) {
                skipped.push(format!("node {name}"));
                continue;
            }
            // The load balancer and the control API restart with the machine's first order.
            let is_further_disk = last_machine.replace(machine) == Some(machine);
            if is_further_disk && is_planted(Fault::DiskNotRestarted) {
                continue;
            }
            let own = balancers.iter().position(|it| it.name == machine && !is_further_disk);
            let balancer = own.map(|index| balancers.remove(index));
            let refusal = match self.restart_order(name).map(|order| &order.stage) {
                Some(RestartStage::Refused(why)) => Some(why.clone()),
                _ => None,
            };
            machines.push(MachineProcesses {
                machine: name.to_owned(),
                is_further_disk,
                node: node.map(|it| process(it.restart_instance, &it.version)),
                balancer: balancer.map(|it| process(it.instance, &it.version)),
                control: controls.get(machine).filter(|_| !is_further_disk).cloned().flatten(),
                refusal,
            });
        }
        skipped.extend(balancers.iter().map(|it| format!("load balancer {}", it.name)));
        (machines, skipped)
    }

    fn restart_order(&self, machine: &str) -> Option<&RestartOrder> {
        self.map.as_ref()?.restart.as_deref().filter(|order| order.machine.as_str() == machine)
    }
}

fn process(instance: u64, version: &str) -> RunningProcess {
    RunningProcess { instance: instance.to_string(), version: version.to_owned() }
}

/// Whether a process that should obey `order` has no successor yet.
fn is_restarting(machine: &MachineProcesses, order: &RestartOrder) -> bool {
    let [node, balancer, control] = [
        (order.node, &machine.node),
        (order.balancer, &machine.balancer),
        (order.control, &machine.control),
    ]
    .map(|(old, now)| {
        old != 0 && now.as_ref().is_none_or(|it| it.instance.parse::<u64>() == Ok(old))
    });
    match order.stage {
        _ if has_expired(order) => false,
        RestartStage::Ordered => node,
        RestartStage::Accepted => node || balancer || control,
        RestartStage::Refused(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overview::machines::tests::cluster;

    /// The nodes that get an order, with `+` if the control API obeys it too.
    fn orders() -> String {
        let controls = ["a", "b"].map(|machine| (machine.to_owned(), Some(process(1, ""))));
        let machines = cluster(&[]).restart_status(&controls.into()).machines.into_iter();
        let order = |it: MachineProcesses| it.machine + it.control.map_or("", |_| "+");
        Vec::from_iter(machines.map(order)).join(" ")
    }

    #[test]
    fn each_disk_gets_an_order_and_the_control_api_goes_with_the_first() {
        let expected = "a+ disk2.a disk10.a by-hand disk2.b+ x y";
        assert_eq!(orders(), expected);
        nbd_planted::plant(Some(Fault::DiskNotRestarted));
        let faulty = orders();
        nbd_planted::plant(None);
        assert_ne!(faulty, expected);
    }
}
