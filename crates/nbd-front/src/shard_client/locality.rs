//! Tells a client where this process runs, so that the client can choose among servers.

use nbd_model::NodeName;
use nbd_proto::{Distance, Locality};
use nbd_service::machine::{self, digest};

use super::{ServedShards, ShardClient};

impl ServedShards {
    /// The locality for the volumes of `shard`. Asks no other process.
    pub(crate) fn locality(&self, shard: &ShardClient) -> Locality {
        let (map, nodes) = (self.cluster().map(), self.nodes_on_this_machine());
        let zone_of = |node: &NodeName| Some(map.as_ref()?.nodes.get(node)?.zone.to_string());
        let zone = nodes.iter().find_map(zone_of).or_else(machine::zone);
        let leader = shard.route.borrow().leader.clone();
        let leader = match leader.filter(|it| !it.forwarded) {
            Some(it) if nodes.contains(&it.node) => Distance::SameMachine,
            Some(it) if zone.is_some() && zone == zone_of(&it.node) => Distance::SameZone,
            _ => Distance::Far,
        };
        let cluster = &shard.access.cluster;
        let id = cluster.id().map(|id| id.to_bytes()).unwrap_or_default();
        Locality {
            cluster: digest(&[cluster.name().as_str().as_bytes(), id.as_slice()].concat()),
            machine: machine::id(),
            zone: zone.map_or(0, |zone| digest(zone.as_bytes())),
            leader,
        }
    }
}
