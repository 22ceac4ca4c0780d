//! Keeps all nodes of a machine in one zone. Otherwise a shard could get two voters there. Pure.

use nbd_model::cluster_map::{DiskName, default_zone, machine_of};
use nbd_model::{ClusterMap, MapNode, NodeFlags, NodeName, Zone};
use nbd_planted::{Fault, is_planted};

/// The zone of `node`, if it registers at the address `grpc`.
pub(super) fn zone_for(map: &ClusterMap, node: &NodeName, grpc: &str, flags: &NodeFlags) -> Zone {
    let machine = machine_of(node.as_str(), grpc);
    let Some(old) = map.nodes.get(node) else {
        // The flag of a new disk may be older than the zone that an operator has set.
        let neighbour = map.nodes_on(machine).chain(disks_by_name(map, node)).next();
        let neighbour = neighbour.filter(|_| !is_planted(Fault::ZonePerDisk));
        let zone = neighbour.map_or(flags.zone.as_ref(), |other| Some(&map.nodes[other].zone));
        return zone.cloned().unwrap_or_else(|| default_zone(node, grpc));
    };
    if let Some(zone) = new_flag(old, flags) {
        return zone.clone();
    }
    let is_chosen = flags.zone.is_some() || old.zone != default_zone(node, &old.addresses.grpc);
    // The disks of a machine get a new address one after the other.
    let former = machine_of(node.as_str(), &old.addresses.grpc);
    let is_early = former != machine && !other_disks(map, node, former, &old.zone).is_empty();
    if is_chosen || is_early { old.zone.clone() } else { default_zone(node, grpc) }
}

/// Puts the `entry` of a registration into the map. A new zone also applies to the other disks.
pub(super) fn insert(map: &mut ClusterMap, node: &NodeName, entry: MapNode) {
    let Some(old) = map.nodes.insert(node.clone(), entry.clone()) else { return };
    if new_flag(&old, &entry.flags).is_some() {
        set(map, node, &entry.zone);
    } else {
        let machine = machine_of(node.as_str(), &entry.addresses.grpc);
        let disks = other_disks(map, node, machine, &old.zone);
        set_all(map, &disks, &entry.zone);
    }
}

/// Takes `node` out of the map. If it was the last disk at a former address of its machine, the
/// other disks get the zone of their present address.
pub(crate) fn remove(map: &mut ClusterMap, node: &NodeName) {
    let Some(old) = map.nodes.get(node).cloned() else { return };
    map.remove_node(node);
    let former = machine_of(node.as_str(), &old.addresses.grpc);
    let is_chosen = old.flags.zone.is_some() || old.zone != default_zone(node, &old.addresses.grpc);
    if is_chosen || !other_disks(map, node, former, &old.zone).is_empty() {
        return;
    }
    let disks = Vec::from_iter(disks_by_name(map, node).cloned());
    for (name, entry) in map.nodes.iter_mut().filter(|(name, _)| disks.contains(name)) {
        if entry.zone == old.zone {
            entry.zone = default_zone(name, &entry.addresses.grpc);
        }
    }
}

/// Puts the machine of `node` into `zone`. Returns `None` if the map lacks the node.
pub(super) fn set(map: &mut ClusterMap, node: &NodeName, zone: &Zone) -> Option<()> {
    let nodes = map.nodes_on(map.machine_of(node)?).chain(disks_by_name(map, node));
    let mut nodes = Vec::from_iter(nodes.cloned());
    nodes.retain(|other| other == node || !is_planted(Fault::ZonePerDisk));
    set_all(map, &nodes, zone);
    Some(())
}

/// The disks of the machine of `node`, also those that were down when it got a new address.
pub(crate) fn disks_by_name<'a>(
    map: &'a ClusterMap,
    node: &'a NodeName,
) -> impl Iterator<Item = &'a NodeName> {
    let machine = DiskName::strip(node.as_str());
    // The hosts `disk2.example.com` and `disk3.example.com` are no disks of one machine.
    let mut names = map.nodes.keys().chain(map.removed.iter().map(|(name, _)| name));
    let is_machine = names.any(|name| name.as_str() == machine);
    map.nodes
        .keys()
        .filter(move |it| is_machine && DiskName::of_node(it.as_str(), machine).is_some())
}

fn set_all(map: &mut ClusterMap, nodes: &[NodeName], zone: &Zone) {
    for (_, entry) in map.nodes.iter_mut().filter(|(name, _)| nodes.contains(name)) {
        entry.zone = zone.clone();
    }
}

fn new_flag<'a>(old: &MapNode, flags: &'a NodeFlags) -> Option<&'a Zone> {
    flags.zone.as_ref().filter(|_| old.flags.zone != flags.zone)
}

/// While machines swap their addresses, only the names tell whose disk a node is.
fn other_disks(map: &ClusterMap, node: &NodeName, machine: &str, zone: &Zone) -> Vec<NodeName> {
    let owner = DiskName::strip(node.as_str());
    let disks = map.nodes_on(machine).filter(|other| DiskName::strip(other.as_str()) == owner);
    disks.filter(|other| *other != node && map.nodes[*other].zone == *zone).cloned().collect()
}

#[cfg(test)]
mod tests {
    use nbd_model::ReplicaAddresses;
    use nbd_planted::plant;

    use super::*;

    /// Registers a node, and returns the zones of all nodes in the order of their names.
    fn register(map: &mut ClusterMap, node: &str, host: &str, flag: &str) -> String {
        let (node, grpc) = (node.parse().unwrap(), format!("{host}:2"));
        let flags = NodeFlags { has_joined: true, zone: flag.parse().ok() };
        let zone = zone_for(map, &node, &grpc, &flags);
        let entry = MapNode::new(1, ReplicaAddresses { grpc, ..<_>::default() }, zone);
        insert(map, &node, MapNode { flags, ..entry });
        zones(map)
    }

    fn zones(map: &ClusterMap) -> String {
        Vec::from_iter(map.nodes.values().map(|node| node.zone.as_str())).join(" ")
    }

    fn zones_after_changes() -> [String; 3] {
        let map = &mut ClusterMap::default();
        register(map, "a", "x", "flag");
        register(map, "b", "y", "");
        register(map, "by-hand", "x", "");
        set(map, &"a".parse().unwrap(), &"set".parse().unwrap());
        [zones(map), register(map, "disk2.a", "x", "flag"), register(map, "a", "x", "new")]
    }

    #[test]
    fn all_nodes_of_a_machine_have_one_zone() {
        let expected = ["set y set", "set y set set", "new y new new"];
        assert_eq!(zones_after_changes(), expected);
        plant(Some(Fault::ZonePerDisk));
        let faulty = zones_after_changes();
        plant(None);
        assert!(faulty.iter().zip(expected).all(|(zones, expected)| zones != expected));
    }

    #[test]
    fn a_disk_that_has_missed_a_new_address_gets_the_new_zone() {
        let map = &mut ClusterMap::default();
        for (node, host) in [("a", "x"), ("disk2.a", "x"), ("disk2.org", "p"), ("disk3.org", "q")] {
            register(map, node, host, "");
        }
        assert_eq!(register(map, "a", "y", "rack"), "rack rack p q");
        assert_eq!(register(map, "disk2.org", "p", "hall"), "rack rack hall q");
    }

    #[test]
    fn the_removal_of_a_dead_disk_completes_a_change_of_address() {
        let map = &mut ClusterMap::default();
        for (node, host) in [("a", "x"), ("disk2.a", "x"), ("disk3.a", "x"), ("a", "y")] {
            register(map, node, host, "");
        }
        let after = ["disk2.a", "disk3.a"].map(|dead| {
            remove(map, &dead.parse().unwrap());
            zones(map)
        });
        assert_eq!(after, ["x x", "y"]);
    }

    #[test]
    fn the_disks_of_machines_that_swap_addresses_change_their_zone_together() {
        let map = &mut ClusterMap::default();
        for (node, host) in [("a", "x"), ("b", "y"), ("disk2.a", "x"), ("disk2.b", "y")] {
            register(map, node, host, "");
        }
        assert_eq!(register(map, "a", "y", ""), "x y x y");
        assert_eq!(register(map, "b", "x", ""), "x y x y");
        assert_eq!(register(map, "disk2.a", "y", ""), "y y y y");
        assert_eq!(register(map, "disk2.b", "x", ""), "y x y x");
    }
}
