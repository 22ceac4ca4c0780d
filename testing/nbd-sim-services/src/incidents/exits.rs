//! Incidents in which a node must end by itself, so that its supervisor restarts it.

use anyhow::bail;
use nbd_sim::time::SECOND;

use crate::host::Resolver;
use crate::world::World;

/// A new leader permits no exit for 35 s, and a node asks once a second.
const EXIT_MAX: u64 = 45 * SECOND;

/// Shortest time between two exits in one shard. A leader permits one exit in 35 s.
const EXIT_DISTANCE_MIN: u64 = 30 * SECOND;

impl World {
    /// Two nodes are isolated at once, each from the leader of another shard. A third shard needs
    /// one of them for its majority, so only one may exit.
    pub(crate) fn isolate_two_nodes(&mut self) -> anyhow::Result<()> {
        // The shards are on the nodes 1 to 3, 2 to 4, and 3 to 5.
        for (shard, leader) in [(0, 1), (1, 3), (2, 5)] {
            self.make_leader(shard, leader)?;
        }
        self.hold(vec![(1, 2), (2, 1), (4, 5), (5, 4)], self.now.plus(2 * EXIT_MAX));
        self.run_until(EXIT_MAX, "an isolated node must exit", |world| !world.exits.is_empty())?;
        self.run_for(3 * SECOND)
    }

    /// Restarts a node that has exited because it was isolated. Fails if another exit has just
    /// taken a replica from one of its shards.
    pub(crate) fn restart_isolated(&mut self, node: usize) -> anyhow::Result<()> {
        let shares_shard = |other| {
            let mut shards = (0..self.scenario.shards).map(|shard| self.scenario.nodes_of(shard));
            shards.any(|nodes| nodes.contains(&node) && nodes.contains(&other))
        };
        for &(other, time) in &self.exits {
            if self.now < time.plus(EXIT_DISTANCE_MIN) && shares_shard(other) {
                bail!("nodes {other} and {node} exited together, at {time} and {}", self.now);
            }
        }
        self.exits.push((node, self.now));
        self.restart(node)
    }

    /// A helper task of a node's transport panics. The node must end instead of running without
    /// this task.
    pub(crate) fn panic_in_helper(&mut self, node: usize) -> anyhow::Result<()> {
        self.machines[node - 1].resolver = Resolver::Panicking;
        // The transport looks up the name of the peer when it connects again.
        self.network.reset(node, node % self.scenario.nodes + 1);
        self.run_until(2 * SECOND, "a node must end after a panic", |world| {
            world.ended[node - 1].is_cancelled()
        })?;
        self.machines[node - 1].resolver = self.scenario.resolver;
        self.machines[node - 1].panics = None;
        self.cut_power(node, self.now.plus(SECOND / 10));
        Ok(())
    }
}
