//! Decides whether a node may register, and what the map then says about it. Pure: no I/O.

use nbd_model::cluster_map::{NODES_MAX, is_loopback};
use nbd_model::{ClusterMap, MapNode, NodeFlags, NodeName, ReplicaAddresses, ReplicaRegistration};
use nbd_rpc::conflicting;
use nbd_rpc::v1::Conflict;
use tonic::Status;

use super::zones::zone_for;

/// Why a node may not register. Each message ends with the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error(
        "node {0} was removed from the cluster: to add it again, start it with --join and an empty \
         data directory"
    )]
    Removed(NodeName),
    #[error(
        "another node with the name {0} runs at {1}: choose another name with --node, or stop that \
         node"
    )]
    NameInUse(NodeName, String),
    #[error(
        "node {0} has the address {1}: choose other ports, or replace that node with --node {0}"
    )]
    AddressInUse(NodeName, String),
    #[error(
        "the leader of shard 0 cannot reach the node at {0} ({1}): check the firewall and the \
         MTU, or give --advertise an address that all nodes reach"
    )]
    Unreachable(String, String),
    #[error("other machines cannot reach {0}: give --advertise an address that all nodes reach")]
    Loopback(String),
    #[error("the cluster has {NODES_MAX} nodes, which is the limit: remove a node first")]
    Full,
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        let text = refusal.to_string();
        match refusal {
            Refusal::Unreachable(..) | Refusal::Loopback(_) => Self::failed_precondition(text),
            Refusal::Removed(_)
            | Refusal::NameInUse(..)
            | Refusal::AddressInUse(..)
            | Refusal::Full => conflicting(Conflict::NotAdmitted, text),
        }
    }
}

/// The entry that `map` should have for a node that runs with `flags`.
pub(super) fn entry_for(
    map: &ClusterMap,
    ReplicaRegistration { node, directory, addresses }: &ReplicaRegistration,
    flags: &NodeFlags,
) -> Result<MapNode, Refusal> {
    let was_removed = map.removed.iter().any(|(_, removed)| removed == directory);
    if was_removed || (map.is_removed(node) && !flags.has_joined) {
        return Err(Refusal::Removed(node.clone()));
    }
    // The leader's call proves nothing if it runs on the same machine.
    let is_remote = |other: &MapNode| !is_loopback(&other.addresses.grpc);
    if flags.has_joined && is_loopback(&addresses.grpc) && map.nodes.values().all(is_remote) {
        return Err(Refusal::Loopback(addresses.grpc.clone()));
    }
    let old = map.nodes.get(node);
    if old.is_none() {
        if map.nodes.len() >= NODES_MAX {
            return Err(Refusal::Full);
        }
        // Known nodes may swap addresses, as containers do. A file has been checked for duplicates.
        if flags.has_joined || map.placement.follows_map() {
            check_addresses(map, addresses)?;
        }
    }
    Ok(MapNode {
        directory: *directory,
        addresses: addresses.clone(),
        zone: zone_for(map, node, &addresses.grpc, flags),
        is_leaving: old.is_some_and(|old| old.is_leaving),
        flags: flags.clone(),
    })
}

fn check_addresses(map: &ClusterMap, new: &ReplicaAddresses) -> Result<(), Refusal> {
    let new = [&new.nbd, &new.grpc, &new.http];
    for (name, MapNode { addresses: ReplicaAddresses { nbd, grpc, http }, .. }) in &map.nodes {
        if let Some(used) = [grpc, nbd, http].into_iter().find(|it| new.contains(it)) {
            return Err(Refusal::AddressInUse(name.clone(), used.clone()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Registers a node with `--join`, and returns its zone.
    fn join(
        map: &mut ClusterMap,
        (name, directory): (&str, u128),
        host: &str,
        zone: &str,
    ) -> Result<String, Refusal> {
        let [nbd, grpc, http] = [1, 2, 3].map(|port| format!("{host}:{port}"));
        let (node, addresses) = (name.parse().unwrap(), ReplicaAddresses { nbd, grpc, http });
        let new = ReplicaRegistration { node, directory, addresses };
        let entry = entry_for(map, &new, &NodeFlags { has_joined: true, zone: zone.parse().ok() })?;
        map.nodes.insert(new.node, entry.clone());
        Ok(entry.zone.to_string())
    }

    #[test]
    fn only_a_new_flag_replaces_the_zone_of_an_operator() {
        let map = &mut ClusterMap::default();
        assert_eq!(join(map, ("a", 1), "one", "").unwrap(), "one");
        assert_eq!(join(map, ("a", 1), "two", "").unwrap(), "two");
        assert_eq!(join(map, ("a", 1), "two", "flag").unwrap(), "flag");
        map.nodes.values_mut().for_each(|node| node.zone = "set".parse().unwrap());
        assert_eq!(join(map, ("a", 2), "three", "flag").unwrap(), "set");
        assert_eq!(join(map, ("a", 2), "three", "").unwrap(), "set");
        assert_eq!(join(map, ("a", 2), "three", "new").unwrap(), "new");
    }

    #[test]
    fn a_removed_directory_a_used_address_and_too_many_nodes_are_refused() {
        let (map, name) = (&mut ClusterMap::default(), "a".parse().unwrap());
        join(map, ("a", 1), "one", "").unwrap();
        assert!(matches!(join(map, ("b", 9), "one", ""), Err(Refusal::AddressInUse(..))));
        assert!(matches!(join(map, ("b", 9), "127.0.0.1", ""), Err(Refusal::Loopback(_))));
        map.remove_node(&name);
        let addresses = ReplicaAddresses::default();
        let wiped = ReplicaRegistration { node: name.clone(), directory: 2, addresses };
        assert!(entry_for(map, &wiped, &NodeFlags::default()).is_err(), "it needs --join");
        join(map, ("a", 2), "one", "").unwrap();
        assert_eq!(join(map, ("a", 1), "one", ""), Err(Refusal::Removed(name)));
        for name in (1..NODES_MAX).map(|n| format!("n{n}")) {
            join(map, (&name, 9), &name, "").unwrap();
        }
        assert_eq!(join(map, ("b", 9), "two", ""), Err(Refusal::Full));
        join(map, ("a", 3), "one", "").unwrap();
    }
}
