//! Which nodes a name means. The name of a machine of `init` or `join` means all its nodes.
//!
//! In a setup with files, each name means one node. Scripts rely on that to replace one disk.

use std::collections::BTreeMap;

use nbd_api::DiskOutage;
use nbd_model::ClusterMap;
use nbd_model::cluster_map::{DiskName, machine_of};
use nbd_planted::{Fault, is_planted};

use super::Overview;
use crate::cluster::Cluster;

/// The nodes of the map that run on the machines of `init` and `join`.
#[derive(Debug, Default)]
pub struct Machines(BTreeMap<String, Disk>);

#[derive(Debug)]
struct Disk {
    machine: String,
    is_added_by_hand: bool,
}

impl Machines {
    pub fn of(cluster: &Cluster) -> Self {
        let known = cluster.map().zip(cluster.access_record());
        known.map(|(map, record)| Self::new(&map, &record.machines_of_nodes())).unwrap_or_default()
    }

    /// `enrolled` has the machine of each node that was set up. Others belong to one by address.
    pub(crate) fn new(map: &ClusterMap, enrolled: &BTreeMap<String, String>) -> Self {
        let nodes = map.nodes.keys().map(|node| (node.as_str(), map.machine_of(node)));
        let hosts = nodes.clone().filter_map(|(node, host)| Some((host, enrolled.get(node)?)));
        let hosts = BTreeMap::from_iter(hosts);
        let disks = nodes.filter_map(|(node, host)| {
            let own = enrolled.get(node);
            let machine = own.or_else(|| hosts.get(&host).copied())?.clone();
            Some((node.to_owned(), Disk { machine, is_added_by_hand: own.is_none() }))
        });
        Self(disks.collect())
    }

    pub fn machine_of(&self, node: &str) -> Option<&str> {
        Some(&self.0.get(node)?.machine)
    }

    /// The machine of `node`, unless the node was added by hand.
    pub fn owner_of(&self, node: &str) -> Option<&str> {
        Some(&self.0.get(node).filter(|disk| !disk.is_added_by_hand)?.machine)
    }

    /// The nodes of `machine`, in the order of their disks. Empty if there is no such machine.
    pub fn nodes_of(&self, machine: &str) -> Vec<&str> {
        let own = self.0.iter().filter(|(_, disk)| disk.machine == machine);
        let mut nodes = Vec::from_iter(own.map(|(node, _)| node.as_str()));
        nodes.sort_by_key(|node| self.position(node));
        nodes
    }

    /// The nodes that `name` means. It is that of a machine or a node, or `disk1.NODE`.
    pub fn resolve<'a>(&'a self, name: &'a str, exists: impl Fn(&str) -> bool) -> Vec<&'a str> {
        let mut nodes = self.nodes_of(name);
        nodes.retain(|node| exists(node));
        if nodes.is_empty() || is_planted(Fault::FirstDiskChecked) {
            let first = DiskName::parse(name).filter(|it| it.number == 1).map(|it| it.machine);
            return Vec::from_iter([name].into_iter().chain(first).find(|node| exists(node)));
        }
        nodes
    }

    /// The name that means `node` and no other.
    pub(crate) fn name_of_disk(&self, node: &str) -> String {
        if self.nodes_of(node).len() > 1 {
            DiskName { number: 1, machine: node }.to_string()
        } else {
            node.to_owned()
        }
    }

    /// Sorts nodes by machine and disk.
    pub(crate) fn position<'a>(&'a self, node: &'a str) -> (&'a str, u8) {
        let machine = self.machine_of(node).unwrap_or(node);
        (machine, DiskName::of_node(node, machine).map_or(u8::MAX, |disk| disk.number))
    }
}

impl Overview {
    /// See [`Machines::resolve`]. Empty if the name is unknown.
    pub fn nodes_named<'a>(&'a self, name: &'a str) -> Vec<&'a str> {
        self.machines.resolve(name, |node| self.nodes.contains_key(node))
    }

    /// The names of all nodes, with those of a machine side by side.
    pub fn nodes_by_machine(&self) -> Vec<&str> {
        let mut nodes = Vec::from_iter(self.nodes.keys().map(String::as_str));
        nodes.sort_by_key(|node| self.machines.position(node));
        nodes
    }

    /// The name of the node's machine, or else its host.
    pub(super) fn machine_name(&self, node: &str, grpc: &str) -> String {
        self.machines.machine_of(node).unwrap_or_else(|| machine_of(node, grpc)).to_owned()
    }

    /// Whether a node of `machine` answers. `None` if it has no node.
    pub(super) fn is_machine_up(&self, machine: &str) -> Option<bool> {
        self.nodes_named(machine).iter().map(|node| self.nodes[*node].answer.is_ok()).max()
    }

    /// The silent nodes of the machines that are more than one node with their own name.
    pub(super) fn disk_outages(&self) -> Vec<DiskOutage> {
        let silent = self.nodes.iter().filter(|(_, view)| view.answer.is_err());
        silent.filter_map(|(node, _)| self.disk_outage(node)).collect()
    }

    /// The advice for bringing these silent nodes back.
    pub(super) fn way_back(&self, down: &[&str]) -> String {
        let (mut started, mut disks) = (Vec::new(), Vec::new());
        for node in down {
            match self.disk_outage(node) {
                Some(it) if it.is_machine_down => started.push(it.subject()),
                Some(it) => disks.push(format!(
                    "check {} (if it has failed, run `nbdctl disk rm {node}`)",
                    it.subject()
                )),
                None => started.push((*node).to_owned()),
            }
        }
        started.dedup();
        let start = (!started.is_empty()).then(|| format!("start {}", started.join(", ")));
        Vec::from_iter(start.into_iter().chain(disks)).join(" and ")
    }

    pub(super) fn disk_outage(&self, node: &str) -> Option<DiskOutage> {
        let machine = self.machines.machine_of(node)?;
        (self.machines.nodes_of(machine) != [machine]).then(|| DiskOutage {
            node: node.to_owned(),
            machine: machine.to_owned(),
            is_machine_down: self.is_machine_up(machine) == Some(false),
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use nbd_model::{MapNode, ReplicaAddresses};
    use nbd_planted::plant;
    use nbd_rpc::v1;

    use super::*;
    use crate::overview::NodeView;

    /// The machine `a` has three disks and a node that was added by hand. `b` has lost its first
    /// disk. The nodes `x` and `y` share a machine with files.
    pub(in crate::overview) fn cluster(silent: &[&str]) -> Overview {
        let hosts = [
            ("one", &["a", "by-hand", "disk10.a", "disk2.a"][..]),
            ("two", &["disk2.b"]),
            ("three", &["x", "y"]),
        ];
        let (mut map, mut overview) = (ClusterMap::default(), Overview::default());
        for (host, node) in
            hosts.iter().flat_map(|(host, all)| all.iter().map(move |it| (host, it)))
        {
            let grpc = format!("{host}:2");
            let addresses = ReplicaAddresses { grpc: grpc.clone(), ..<_>::default() };
            map.nodes
                .insert(node.parse().unwrap(), MapNode::new(1, addresses, host.parse().unwrap()));
            let reply = v1::GetNodeReply { restart_instance: 1, ..<_>::default() };
            let answer = if silent.contains(node) { Err(String::new()) } else { Ok(reply) };
            let view = NodeView { grpc, answer, clock: None, denial: None };
            overview.nodes.insert((*node).to_owned(), view);
        }
        let enrolled = ["a", "disk2.a", "disk10.a", "b", "disk2.b"];
        let enrolled = enrolled.map(|node| (node.to_owned(), DiskName::strip(node).to_owned()));
        map.placement = nbd_model::Placement::Auto;
        overview.machines = Machines::new(&map, &enrolled.into());
        Overview { map: Some(map.into()), ..overview }
    }

    #[test]
    fn the_name_of_a_machine_means_all_its_nodes() {
        let overview = cluster(&[]);
        let named = |name| overview.nodes_named(name).join(" ");
        assert_eq!(named("a"), "a disk2.a disk10.a by-hand");
        let others = ["b", "disk1.a", "disk2.a", "disk1.b", "x"];
        assert_eq!(others.map(named), ["disk2.b", "a", "disk2.a", "", "x"]);
        plant(Some(Fault::FirstDiskChecked));
        let faulty = named("a");
        plant(None);
        assert_eq!(faulty, "a", "the check misses the planted fault");
    }

    #[test]
    fn a_silent_machine_is_one_problem_and_a_dead_disk_names_its_machine() {
        let problems = |silent| cluster(silent).health().problems();
        let [machine] = &problems(&["a", "by-hand", "disk2.a", "disk10.a"])[..] else { panic!() };
        assert_eq!(machine.message, "machine a is down, and has no replicas");
        let [disk] = &problems(&["disk2.a"])[..] else { panic!() };
        assert_eq!(disk.message, "disk disk2.a of machine a is down, and has no replicas");
        assert!(disk.advice.contains("`nbdctl disk rm disk2.a`"), "{}", disk.advice);
        assert_eq!(
            cluster(&["a", "disk2.b", "x"]).way_back(&["a", "disk2.b", "x"]),
            "start machine b, x and check disk a of machine a (if it has failed, run `nbdctl disk \
             rm a`)"
        );
    }

    #[test]
    fn a_dead_disk_is_no_further_machine() {
        let mut overview = cluster(&["disk2.a"]);
        for view in overview.nodes.values_mut() {
            let id = view.grpc.bytes().map(u64::from).sum();
            view.answer.iter_mut().for_each(|report| report.machine_id = id);
        }
        let map = overview.map.clone().unwrap();
        let sites = overview.sites(&map);
        assert_eq!(sites["disk2.a"].machine, sites["a"].machine);
    }
}
