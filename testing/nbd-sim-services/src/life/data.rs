//! The volumes of a life. They are written only between faults, so no recovery may lose a write.

use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use nbd_service::tasks::TaskSet;
use nbd_sim::time::SECOND;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use crate::client::attach;
use crate::world::World;

const SIZE: usize = 8192;

/// A load balancer may first have to find nodes at new addresses.
const ACCESS_MAX: u64 = 30 * SECOND;

impl World {
    /// Each family has a volume and a clone, whose name can belong to another shard.
    pub(super) fn add_families(&mut self, count: usize) -> anyhow::Result<()> {
        for _ in 0..count {
            self.life.named += 1;
            let name = format!("v{}-{}", self.scenario.first_name, self.life.named);
            self.add_volume(&name)?;
            let clone = format!("{name}-clone");
            self.demand("POST", "/volumes".into(), json!({"name": clone, "source": name}))?;
            self.life.volumes.insert(clone, 0);
        }
        Ok(())
    }

    pub(super) fn add_volume(&mut self, name: &str) -> anyhow::Result<()> {
        self.life.volumes.insert(name.to_owned(), 0);
        self.demand("POST", "/volumes".into(), json!({"name": name, "size": SIZE}))
    }

    /// Each volume must have its last write at the load balancer, and gets a new one.
    pub(super) fn check_and_write(&mut self) -> anyhow::Result<()> {
        let mut clients = Vec::new();
        for (name, byte) in &mut self.life.volumes {
            let (name, servers) = (name.clone(), self.scenario.balancer_machines());
            let (old, new) = (*byte, byte.wrapping_add(self.fault_rng.random_range(1..8)));
            let mut rng = StdRng::from_rng(&mut self.fault_rng);
            *byte = new;
            clients.push(async move {
                let (_, client) = attach(servers, &name, Duration::from_secs(60), &mut rng).await?;
                let data = client.read(0, SIZE as u64).await?;
                ensure!(data == vec![old; SIZE], "{name} has lost a write: {} for {old}", data[0]);
                Ok(client.write(0, Bytes::from(vec![new; SIZE])).await?)
            });
        }
        self.life.requests += 2 * clients.len();
        self.perform(ACCESS_MAX, "all volumes must serve", async move {
            let mut running = TaskSet::new();
            for client in clients {
                running.spawn(client);
            }
            running.join_all().await.into_iter().collect()
        })
    }
}
