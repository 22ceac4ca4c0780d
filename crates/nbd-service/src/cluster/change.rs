//! Decides whether a running process can switch to another configuration. Pure: no I/O.

use std::num::NonZeroU32;

use nbd_model::limits::VOLUME_BYTES_MAX;
use nbd_model::{ClusterId, ClusterName, NodeName, ShardId};

use super::ClusterConfig;
use crate::units::ByteSize;

/// Why a running process cannot use a valid file. Each message ends with the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum RefusedChange {
    #[error("the cluster's name cannot change from {old} to {new}: restore the name")]
    Name { old: ClusterName, new: ClusterName },
    #[error("the number of shards cannot change from {old} to {new}: restore the list of shards")]
    ShardCount { old: NonZeroU32, new: NonZeroU32 },
    #[error("cluster_id has changed or is missing: restore the key, or restart the process")]
    PinnedId,
    #[error(
        "cluster_id is {key}, but this process uses the cluster {known}: correct the key, or \
         restart the process to use the other cluster"
    )]
    OtherId { key: ClusterId, known: ClusterId },
    #[error("default_size is {0}: use at most 64TiB")]
    DefaultSize(ByteSize),
    #[error("the file does not list node {0}: list the node again, or stop it")]
    NodeRemoved(NodeName),
    #[error("the addresses of node {0} have changed: restart the node to use them")]
    OwnAddresses(NodeName),
    #[error(
        "the file adds node {node} to shard {shard}, but the shards of a node are fixed: restore \
         the list of this shard, or add a new node to it"
    )]
    ShardAdded { node: NodeName, shard: ShardId },
    #[error(
        "the file removes node {node} from shard {shard}, but the shards of a node are fixed: \
         restore the list of this shard, or stop the node"
    )]
    ShardRemoved { node: NodeName, shard: ShardId },
    #[error(
        "the nodes of shard {shard} have changed before node {node} has joined it: restart the node"
    )]
    Forming { node: NodeName, shard: ShardId },
}

/// The node that a process runs.
#[derive(Debug, Clone)]
pub struct RunningNode {
    pub name: NodeName,
    /// The shards that the node is still forming or joining. All nodes of a new shard must agree on
    /// one list, so the list must not change under a node that has answered with it.
    pub unformed: Vec<ShardId>,
}

/// Checks the step from `old` to `new`. `known_id` is the cluster ID that the process uses. `node`
/// is `None` in a process without replicas.
pub(super) fn check(
    old: &ClusterConfig,
    new: &ClusterConfig,
    known_id: Option<ClusterId>,
    node: Option<&RunningNode>,
) -> Result<(), RefusedChange> {
    if old.name != new.name {
        return Err(RefusedChange::Name { old: old.name.clone(), new: new.name.clone() });
    }
    // The key takes effect at the next start, which must find the cluster that is in use now.
    match new.id.zip(known_id) {
        Some((key, known)) if key != known => return Err(RefusedChange::OtherId { key, known }),
        None if old.id.is_some() && old.id != new.id => return Err(RefusedChange::PinnedId),
        _ => {}
    }
    if old.shard_count() != new.shard_count() {
        return Err(RefusedChange::ShardCount { old: old.shard_count(), new: new.shard_count() });
    }
    if new.volumes.default_size.bytes() > VOLUME_BYTES_MAX {
        return Err(RefusedChange::DefaultSize(new.volumes.default_size));
    }
    node.map_or(Ok(()), |node| check_node(old, new, &node.name))
}

fn check_node(
    old: &ClusterConfig,
    new: &ClusterConfig,
    name: &NodeName,
) -> Result<(), RefusedChange> {
    let node = name.clone();
    if new.node(name).is_none() {
        return Err(RefusedChange::NodeRemoved(node));
    }
    if old.node(name) != new.node(name) {
        return Err(RefusedChange::OwnAddresses(node));
    }
    Ok(())
}

/// Checks the lists of the shards, which matter only with manual placement.
pub(super) fn check_shards(
    old: &ClusterConfig,
    new: &ClusterConfig,
    RunningNode { name, unformed }: &RunningNode,
) -> Result<(), RefusedChange> {
    let node = name.clone();
    for (shard, before) in old.shards.shards() {
        let after = new.replicas(shard);
        match (before.contains(name), after.contains(name)) {
            (false, true) => return Err(RefusedChange::ShardAdded { node, shard }),
            (true, false) => return Err(RefusedChange::ShardRemoved { node, shard }),
            _ => {}
        }
        let has_moved = |other: &NodeName| old.node(other) != new.node(other);
        if unformed.contains(&shard) && (before != after || after.iter().any(has_moved)) {
            return Err(RefusedChange::Forming { node, shard });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::tests::{DEMO, node, parse};
    use super::*;

    const BOTH: &str = r#"["nbd-1-1", "nbd-1-2"]"#;
    const SECOND: &str = r#"["nbd-1-2"]"#;

    /// The refusal of an edit by the node `name`, or by a load balancer.
    fn refusal(name: Option<&str>, unformed: &[u32], (from, to): (&str, &str)) -> Option<String> {
        assert!(DEMO.contains(from), "{from}");
        let unformed = unformed.iter().copied().map(ShardId).collect();
        let running = name.map(|name| RunningNode { name: node(name), unformed });
        let (old, new) = (parse(DEMO).unwrap(), parse(&DEMO.replace(from, to)).unwrap());
        let refusal = check(&old, &new, None, running.as_ref()).err();
        refusal
            .or_else(|| check_shards(&old, &new, &running?).err())
            .map(|refusal| refusal.to_string())
    }

    #[test]
    fn a_pinned_id_can_be_added_but_not_changed() {
        let pinned =
            |id: Option<u128>| parse(DEMO).unwrap().with_pinned_id(id.map(ClusterId::from_random));
        assert_eq!(check(&pinned(None), &pinned(Some(1)), None, None), Ok(()));
        for new in [None, Some(2)] {
            assert_eq!(
                check(&pinned(Some(1)), &pinned(new), None, None),
                Err(RefusedChange::PinnedId)
            );
        }
        // A wrong key can arrive before the process knows the ID. A later reload can correct it.
        let known = Some(ClusterId::from_random(2));
        assert_eq!(check(&pinned(Some(1)), &pinned(Some(2)), known, None), Ok(()));
    }

    #[test]
    fn other_nodes_and_policies_can_change() {
        for edit in [
            ("nbd-1-2:11002", "elsewhere:1"),
            ("nbd-1-2\"", "nbd-1-3\""),
            (BOTH, r#"["nbd-1-1"]"#),
            ("[volumes]", "preferred_leaders = ['nbd-1-2']\n[volumes]"),
            ("64MiB", "64TiB"),
            ("false", "true"),
        ] {
            assert_eq!(refusal(None, &[], edit), None);
            assert_eq!(refusal(Some("nbd-1-1"), &[], edit), None);
        }
    }

    #[test]
    fn no_process_accepts_another_cluster_or_a_size_that_a_start_would_refuse() {
        for (edit, expected) in [
            (("demo", "other"), "from demo to other: restore the name"),
            (("[volumes]", "[[shards]]\nreplicas = ['nbd-1-2']\n[volumes]"), "from 2 to 3"),
            (("64MiB", "65TiB"), "at most 64TiB"),
        ] {
            for name in [None, Some("nbd-1-1")] {
                assert!(refusal(name, &[], edit).unwrap().contains(expected), "{edit:?}");
            }
        }
    }

    #[test]
    fn a_node_keeps_its_addresses_and_shards() {
        for (edit, expected) in [
            (("nbd-1-1", "nbd-1-3"), "does not list node nbd-1-1"),
            (("[::1]:11003", "[::1]:11004"), "addresses of node nbd-1-1 have changed"),
            ((SECOND, BOTH), "adds node nbd-1-1 to shard 1"),
            ((BOTH, SECOND), "removes node nbd-1-1 from shard 0"),
        ] {
            assert!(refusal(Some("nbd-1-1"), &[], edit).unwrap().contains(expected), "{edit:?}");
            assert_eq!(refusal(None, &[], edit), None);
        }
    }

    #[test]
    fn the_nodes_of_an_unformed_shard_cannot_change() {
        for edit in [(BOTH, r#"["nbd-1-2", "nbd-1-1"]"#), ("127.0.0.1:11002", "elsewhere:1")] {
            let refused = refusal(Some("nbd-1-2"), &[0], edit).unwrap();
            assert!(refused.contains("shard 0 have changed before"), "{refused}");
            assert_eq!(refusal(Some("nbd-1-2"), &[1], edit), None);
        }
    }
}
