//! Incidents around the start and the takeover of a load balancer.

use std::sync::Arc;
use std::time::Duration;

use nbd_sim::random::Draw as _;
use nbd_sim::time::{MILLISECOND, SECOND};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;

use super::STEP_MAX;
use crate::client::{attach, volume_name};
use crate::service::SHORT_DRAIN;
use crate::world::World;

/// A load balancer waits 10 s for the leaders.
const READY_MAX: u64 = 11 * SECOND;

/// More clients than fit into the accept queue that sockets get by default.
const CROWD: usize = 300;

/// The clients never give up.
const TIMEOUT: Duration = Duration::from_secs(3_600);

impl World {
    /// A load balancer starts while one of two shards has no majority. It must become ready, and
    /// serve the other shard.
    pub(crate) fn start_balancer_in_outage(&mut self, balancer: usize) -> anyhow::Result<()> {
        // Two shards on four nodes: each shard loses its majority with the nodes at its end.
        let (down, healthy, nodes) =
            if self.fault_rng.random() { (0, 1, [1, 2]) } else { (1, 0, [3, 4]) };
        self.records.unavailable_shards.lock().insert(down);
        for node in nodes {
            self.cut_power(node, self.now.plus(2 * READY_MAX));
        }
        // A leader that has survived needs three election timeouts to step down.
        self.run_for(2 * SECOND)?;
        self.records.disrupted_servers.lock().insert(balancer);
        self.restart(balancer)?;
        self.await_probe(READY_MAX, balancer, "/readyz")?;

        let volume = volume_name(&self.scenario, healthy);
        let mut rng = StdRng::from_rng(&mut self.fault_rng);
        self.perform(STEP_MAX, "a healthy shard must answer", async move {
            let (_, connection) = attach(balancer..=balancer, &volume, TIMEOUT, &mut rng).await?;
            connection.read(0, 4096).await?;
            Ok(())
        })
    }

    /// A successor dies right after it has taken over, and a supervisor starts another one. The
    /// clients must stay connected beyond the drain deadline of the first load balancer.
    pub(crate) fn lose_successor(&mut self, balancer: usize) -> anyhow::Result<()> {
        let (services, records) = (self.services.clone(), Arc::clone(&self.records));
        self.machines[balancer - 1].start_second_process(self.now, async move {
            if let Err(error) = services.take_over(balancer).await {
                records.fail(error.context("the first successor"));
            }
        })?;
        self.run_until(STEP_MAX, "a successor must take over", |world| {
            !world.machines[balancer - 1].has_second_process()
        })?;
        let restart_delay = self.fault_rng.span(0, SECOND / 2);
        self.run_for(restart_delay)?;
        self.start_successor(balancer)?;
        self.run_for(SHORT_DRAIN + SECOND)
    }

    /// Hundreds of clients connect while a load balancer stalls. A client whose connection the
    /// kernel drops tries again only after a second, so all must be attached before then.
    pub(crate) fn connect_crowd(&mut self, balancer: usize) -> anyhow::Result<()> {
        self.machines[balancer - 1].paused_until = self.now.plus(150 * MILLISECOND);
        let volume = volume_name(&self.scenario, 0);
        let mut rng = StdRng::from_rng(&mut self.fault_rng);
        self.perform(SECOND, "all clients must be attached", async move {
            let mut clients = JoinSet::new();
            for _ in 0..CROWD {
                let (volume, mut rng) = (volume.clone(), StdRng::from_rng(&mut rng));
                clients.spawn(async move {
                    attach(balancer..=balancer, &volume, TIMEOUT, &mut rng).await
                });
            }
            clients.join_all().await.into_iter().try_for_each(|attached| attached.map(drop))
        })
    }
}
