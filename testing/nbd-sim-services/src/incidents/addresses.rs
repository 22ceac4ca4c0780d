//! Incidents with addresses that come late or change.

use nbd_sim::random::Draw as _;
use nbd_sim::time::SECOND;

use super::STEP_MAX;
use crate::host::Resolver;
use crate::world::World;

impl World {
    /// All servers lose power. They start before their addresses and the DNS server are back, and
    /// must then recover without an operator.
    pub(crate) fn start_before_network(&mut self) -> anyhow::Result<()> {
        let servers = 1..=self.scenario.servers();
        let power_returns = self.now.plus(SECOND);
        let without_address = SECOND + self.fault_rng.span(SECOND, 3 * SECOND);
        let without_names = without_address + self.fault_rng.span(0, 2 * SECOND);
        self.records.unavailable_shards.lock().extend(0..self.scenario.shards);
        for server in servers.clone() {
            self.cut_power(server, power_returns);
            nbd_sim_os::set_has_address(server, false);
            let links = (1..=self.machines.len()).flat_map(|it| [(server, it), (it, server)]);
            self.hold(links.collect(), self.now.plus(without_address));
            self.break_resolver(server, Resolver::Failing, self.now.plus(without_names));
        }
        self.run_for(without_address)?;
        servers.clone().for_each(|server| nbd_sim_os::set_has_address(server, true));
        self.run_for(without_names - without_address)?;
        servers.into_iter().try_for_each(|server| self.await_probe(STEP_MAX, server, "/health"))
    }

    /// An operator changes the address of a node in `cluster.toml`, and restarts the nodes one by
    /// one. The other services keep the old file, and must find that node also when it leads.
    pub(crate) fn move_node(&mut self, moved: usize) -> anyhow::Result<()> {
        self.services.move_node(&self.scenario, moved)?;
        self.restart_gracefully(moved)?;
        for shard in 0..self.scenario.shards {
            if self.scenario.nodes_of(shard).contains(&moved) {
                self.make_leader(shard, moved)?;
            }
        }
        for balancer in self.scenario.balancer_machines() {
            self.await_probe(STEP_MAX, balancer, "/health")?;
        }
        let mut others = (1..=self.scenario.nodes).filter(|node| *node != moved);
        others.try_for_each(|node| self.restart_gracefully(node))
    }

    fn restart_gracefully(&mut self, node: usize) -> anyhow::Result<()> {
        self.stop_node(node)?;
        self.restart(node)?;
        self.await_probe(STEP_MAX, node, "/readyz")?;
        self.await_probe(STEP_MAX, node, "/health")
    }
}
