//! Episodes that the cluster must survive without a loss, and without `nbdctl recover`.

use nbd_log::io::MemoryDisk;
use nbd_model::ShardId;
use nbd_sim::time::{MILLISECOND, SECOND};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use serde_json::Value;

use super::LONG_STEP;
use crate::growth::FOUNDERS;
use crate::http::request;
use crate::network::{GRPC, GRPC_MOVED};
use crate::service::Setup;
use crate::world::{STEP, World};

/// The node starts, but its log may need all of this.
const TINY_DISK_BYTES: u64 = 28 << 20;

impl World {
    /// Afterwards all processes restart, with files and flags that name only nodes of the past.
    pub(crate) fn replace_oldest_nodes(&mut self) -> anyhow::Result<()> {
        let old = self.life.nodes[..FOUNDERS].to_vec();
        self.exchange_nodes(&old)?;
        self.heal()?;
        if self.fault_rng.random() {
            let node = self.pick(&old)?;
            self.services.setups.insert(node, Setup::Stranger { port: self.node_on(node).1 });
            self.disks[node - 1] = MemoryDisk::new(self.fault_rng.random());
            self.power_on(&[node])?;
            self.run_for(2 * SECOND)?;
        }
        let servers = self.black_out();
        self.power_on(&servers)?;
        self.heal()
    }

    /// The voters of shard 0 must find each other without a leader. The load balancer and the
    /// control API know only the one node that keeps its address.
    pub(crate) fn change_addresses(&mut self) -> anyhow::Result<()> {
        let (mut moved, voters) = (self.life.nodes.clone(), self.truth().voters(ShardId(0)));
        moved.sort_by_key(|node| !voters.contains(node));
        moved.pop();
        let servers = self.black_out();
        for &node in &moved {
            let (name, port) = self.node_on(node);
            let port = if port == GRPC { GRPC_MOVED } else { GRPC };
            self.services.setups.insert(node, Setup::Joined { name, port, join: Vec::new() });
        }
        let contacts = self.contacts(&self.life.nodes)?;
        for node in &moved {
            if let Some(Setup::Joined { join, .. }) = self.services.setups.get_mut(node) {
                join.clone_from(&contacts);
            }
        }
        self.power_on(&servers)?;
        self.heal()
    }

    pub(crate) fn lose_two_nodes(&mut self) -> anyhow::Result<()> {
        let mut dead = Vec::new();
        for _ in 0..2 {
            let node = self.pick(&self.truth().all_voters())?;
            self.take_away(node);
            dead.push(node);
            self.heal()?;
        }
        if self.fault_rng.random() { self.power_on(&dead) } else { self.exchange_nodes(&dead) }
    }

    /// One of four servers has half of all nodes, each of which asks for a zone of its own.
    pub(crate) fn lose_disks_of_one_server(&mut self) -> anyhow::Result<()> {
        while self.truth().shards.len() < 2 {
            let shard = self.divisible_shard()?;
            self.insist("POST", &format!("/shards/{shard}/split"), Value::Null)?;
            self.run_for(SECOND)?;
        }
        self.pause_planner()?;
        let old = self.life.nodes[..2].to_vec();
        let disks = self.add_nodes_as(3, |name, join| Setup::Disk { name, join })?;
        for (shard, disk) in self.truth().shards.into_keys().zip(&disks) {
            self.move_shard(shard, &[old[0], old[1], *disk])?;
        }
        self.resume_planner()?;
        self.exchange_nodes(&old)?;
        self.heal()?;
        if self.fault_rng.random() {
            self.take_away(disks[0]);
            self.heal()?;
        }
        disks.iter().for_each(|disk| self.take_away(*disk));
        self.heal()?;
        if self.fault_rng.random() {
            self.power_on(&disks)?;
            self.heal()?;
        }
        self.exchange_nodes(&disks)
    }

    pub(crate) fn hang_disk(&mut self) -> anyhow::Result<()> {
        let node = self.pick(&self.truth().all_voters())?;
        self.machines[node - 1].log_hangs = true;
        self.life.health.lock().hung_node = Some(node);
        self.heal()?;
        if self.fault_rng.random() {
            self.exchange_nodes(&[node])?;
        }
        self.machines[node - 1].log_hangs = false;
        self.life.health.lock().hung_node = None;
        Ok(())
    }

    pub(crate) fn install_tiny_disk(&mut self) -> anyhow::Result<()> {
        let node = self.pick(&self.truth().all_voters())?;
        self.take_away(node);
        let (name, port) = self.node_on(node);
        self.set_up(node, |join| Setup::Joined { name, port, join })?;
        self.fill_disk(node, TINY_DISK_BYTES);
        self.power_on(&[node])?;
        self.heal()?;
        self.exchange_nodes(&[node])
    }

    /// Both shards must serve with the leader's node and the node that has missed their split.
    pub(crate) fn miss_split(&mut self) -> anyhow::Result<()> {
        let shard = self.divisible_shard()?;
        let before = self.truth();
        let leader = self.pick(&before.shards[&shard].leaders)?.0;
        let mut followers = before.voters(shard);
        followers.retain(|node| *node != leader);
        followers.shuffle(&mut self.fault_rng);

        self.step_length = STEP;
        self.order_split(shard)?;
        // The leader may also refuse the order.
        let give_up_at = self.now.plus(SECOND);
        while self.truth().map.next_shard == before.map.next_shard && self.now < give_up_at {
            self.step()?;
        }
        // The leader waits for its own checkpoint, while the other nodes report theirs.
        self.machines[leader - 1].disk_period = u64::MAX;
        self.run_for(80 * MILLISECOND)?;
        self.take_away(followers[0]);
        // A log always keeps its last entry, so only the lack of two entries causes a resync.
        let entry = async move {
            _ = request(leader, "GET", "/health", &Value::Null).await;
            Ok(())
        };
        self.spawn(self.scenario.client_machine(), Box::pin(entry))?;
        self.run_for(40 * MILLISECOND)?;
        (self.machines[leader - 1].disk_period, self.step_length) = (1, LONG_STEP);
        self.run_for(2 * SECOND)?;
        self.check_and_write()?;

        self.take_away(followers[1]);
        self.power_on(&followers[..1])?;
        self.check_and_write()?;
        self.resume_planner()?;
        if self.fault_rng.random() {
            self.power_on(&followers[1..])
        } else {
            self.heal()?;
            self.exchange_nodes(&followers[1..])
        }
    }
}
