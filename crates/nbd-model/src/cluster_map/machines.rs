//! Which nodes share a machine. Nothing stores that: it follows from addresses and names.

use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU64;

use super::ClusterMap;
use crate::ids::{NAME_BYTES_MAX, NodeName, Zone};

/// The most disks that `nbdctl` sets up on one machine.
pub const DISKS_MAX: u8 = 16;

/// By default, a machine receives this many bytes per second for each of its disks.
pub const COPY_RATE_PER_DISK: u64 = 128 << 20;

/// The default leaves clients over half of a link of 10 Gbit/s.
const COPY_RATE_DEFAULT_MAX: u64 = 4 * COPY_RATE_PER_DISK;

/// A slower copy could not keep up with a single client.
pub const COPY_RATE_MIN: u64 = 1 << 20;

/// A name of the form `diskN.MACHINE`.
///
/// The node of the first disk has the machine's own name. So `disk1.MACHINE` names no node, and
/// commands use it for the first disk alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskName<'a> {
    /// From 1 to [`DISKS_MAX`].
    pub number: u8,
    /// The name of the machine.
    pub machine: &'a str,
}

impl<'a> DiskName<'a> {
    /// `None` for all other names.
    #[must_use]
    pub fn parse(name: &'a str) -> Option<Self> {
        let (digits, machine) = name.strip_prefix("disk")?.split_once('.')?;
        let number = digits.parse().ok().filter(|number| (1..=DISKS_MAX).contains(number))?;
        (!digits.starts_with(['0', '+']) && !machine.is_empty()).then_some(Self { number, machine })
    }

    /// The disk of `machine` that has the node `node`, if there is one by their names.
    #[must_use]
    pub fn of_node(node: &str, machine: &'a str) -> Option<Self> {
        let further = DiskName::parse(node).filter(|it| it.machine == machine && it.number > 1);
        let number = if node == machine { 1 } else { further?.number };
        Some(Self { number, machine })
    }

    /// `node` without the prefix of a disk.
    #[must_use]
    pub fn strip(node: &str) -> &str {
        DiskName::parse(node).map_or(node, |disk| disk.machine)
    }

    /// The name of the disk's node.
    #[must_use]
    pub fn node(self) -> String {
        if self.number == 1 { self.machine.to_owned() } else { self.to_string() }
    }
}

impl fmt::Display for DiskName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "disk{}.{}", self.number, self.machine)
    }
}

/// What all nodes of one machine have in common: the host of their gRPC address.
///
/// Machines on loopback are a trial. They differ by their names, without `diskN.`.
#[must_use]
pub fn machine_of<'a>(node: &'a str, grpc: &'a str) -> &'a str {
    if is_loopback(grpc) { DiskName::strip(node) } else { host_of(grpc) }
}

impl ClusterMap {
    /// See [`machine_of`]. `None` if the map lacks the node.
    #[must_use]
    pub fn machine_of(&self, node: &NodeName) -> Option<&str> {
        let (name, entry) = self.nodes.get_key_value(node)?;
        Some(machine_of(name.as_str(), &entry.addresses.grpc))
    }

    /// The nodes for which [`machine_of`] returns `machine`.
    pub fn nodes_on<'a>(&'a self, machine: &'a str) -> impl Iterator<Item = &'a NodeName> {
        self.nodes.keys().filter(move |node| self.machine_of(node) == Some(machine))
    }

    /// The bytes per second that all nodes on the machine of `node` receive for copies together.
    #[must_use]
    pub fn copy_rate_of(&self, node: &NodeName) -> u64 {
        let disks = self.machine_of(node).map_or(1, |machine| self.nodes_on(machine).count());
        let default = (disks as u64 * COPY_RATE_PER_DISK).min(COPY_RATE_DEFAULT_MAX);
        self.copy_rate.map_or(default, NonZeroU64::get)
    }
}

/// The zone of a node without `--zone`: its [machine](machine_of).
#[must_use]
pub fn default_zone(node: &NodeName, grpc: &str) -> Zone {
    let machine = machine_of(node.as_str(), grpc).replace(':', "-");
    let label: String = machine.chars().take(NAME_BYTES_MAX).collect();
    label.parse().unwrap_or_else(|_| node.into())
}

/// Whether an address of the form host:port plainly stays on its machine.
#[must_use]
pub fn is_loopback(address: &str) -> bool {
    let host = host_of(address);
    host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        || host.rsplit('.').next() == Some("localhost")
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_tells_the_machine_and_on_loopback_the_name() {
        assert_eq!(machine_of("disk2.example.com", "10.0.0.2:11002"), "10.0.0.2");
        assert_eq!(machine_of("disk2.a", "127.0.0.1:11005"), "a");
        for name in ["a", "disk.a", "disk02.a", "disk+2.a", "disk17.a", "disk2.", "disk2"] {
            assert_eq!(machine_of(name, "127.0.0.1:11002"), name);
        }
    }

    #[test]
    fn each_disk_has_one_node() {
        for number in 1..=DISKS_MAX {
            let disk = DiskName { number, machine: "a.b" };
            assert_eq!(DiskName::of_node(&disk.node(), "a.b"), Some(disk));
        }
        assert_eq!(DiskName::of_node("disk1.a", "a"), None);
        assert_eq!(DiskName::of_node("disk2.b", "a"), None);
    }
}
