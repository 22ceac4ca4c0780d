//! Incidents around the split of shard 1. Placement is paused, and no other clients take part.
//!
//! Node 1 leads that shard, and node 2 leads shard 0. The split keeps the names at [`LOW`], and
//! gives those at [`HIGH`] away.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use nbd_client::Connection;
use nbd_log::io::Disk;
use nbd_model::{FormatLevel, ShardId};
use nbd_rpc::v1::chunks_client::ChunksClient;
use nbd_rpc::v1::control_client::ControlClient;
use nbd_rpc::{v1, with_timeout};
use nbd_sim::time::{MILLISECOND, SECOND};
use nbd_store::forced::{ConfirmedShard, recover};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde_json::json;
use tokio::time::sleep;

use super::moves::TEMPTATION;
use super::{POLL_INTERVAL, STEP_MAX};
use crate::client::attach;
use crate::growth::{FOUNDERS, channel_to};
use crate::http::Api;
use crate::residents::{Place, SIZE};
use crate::service::CLUSTER;
use crate::world::World;

const OLD: ShardId = ShardId(1);
const NEW: ShardId = ShardId(2);

const LOW: Place = Place { root: 1, height: 0 };
const HIGH: Place = Place { root: 1, height: u8::MAX };

/// Each volume has a clone whose name lands in the other shard.
pub(crate) const SPLIT_FAMILIES: [[Place; 2]; 2] = [[LOW, HIGH], [HIGH, LOW]];

const BLOCK_BYTES: usize = 4096;

/// Enough for a call that does not wait for a disk.
const CALL_MAX: Duration = Duration::from_millis(200);

impl World {
    /// The reply to a write is lost, and another client overwrites the block. The load balancer
    /// repeats the first write in the new shard, where it must have no effect.
    pub(crate) fn repeat_write_after_split(&mut self) -> anyhow::Result<()> {
        let (_, moved) = self.prepare_split()?;
        let balancer = *self.scenario.balancer_machines().start();
        let (first, second) = (self.attach_at(balancer, &moved)?, self.attach_at(2, &moved)?);
        let block = |byte| Bytes::from(vec![byte; BLOCK_BYTES]);
        (1..=FOUNDERS).for_each(|node| self.network.hold(node, balancer, true));
        let client = second.clone();
        let write = self.perform(STEP_MAX, "both writes must take effect", async move {
            let write = nbd_service::tasks::spawn(async move { first.write(0, block(1)).await });
            while client.read(0, BLOCK_BYTES as u64).await? != block(1) {}
            client.write(0, block(2)).await?;
            Ok(write)
        })?;
        self.order_split(OLD)?;
        self.await_census("the split must end", |census| census.is_steady(NEW))?;
        (1..=FOUNDERS).for_each(|node| self.network.reset(node, balancer));
        // The proxy must discard the reply before it may deliver anything.
        self.step()?;
        (1..=FOUNDERS).for_each(|node| self.network.hold(node, balancer, false));
        self.perform(STEP_MAX, "the first write must be answered", async move {
            write.await??;
            let data = second.read(0, BLOCK_BYTES as u64).await?;
            ensure!(data == block(2), "a write has taken effect twice");
            Ok(())
        })
    }

    /// The leader's log hangs, so only its followers apply the split. They change a moved volume,
    /// and the leader must not answer from its older state.
    pub(crate) fn split_ahead_of_leader(&mut self) -> anyhow::Result<()> {
        let (_, moved) = self.prepare_split()?;
        self.machines[0].log_hangs = true;
        self.order_split(OLD)?;
        self.perform(STEP_MAX, "the followers must serve the new shard", async move {
            while !(resize(2, &moved).await? || resize(3, &moved).await?) {
                sleep(POLL_INTERVAL / 4).await;
            }
            ensure!(!has_volume(1, &moved).await?, "the old leader has read a moved volume");
            Ok(())
        })?;
        self.machines[0].log_hangs = false;
        Ok(())
    }

    /// Node 3 passes a running split by a resync, and both shards need its vote. Later it starts
    /// from an old copy of its disk. Then two nodes get both shards, in either order.
    pub(crate) fn resync_after_split(&mut self) -> anyhow::Result<()> {
        let (kept, moved) = self.prepare_split()?;
        self.split_without_node_3()?;
        // Node 2 has the entry, but does not know yet that it is committed.
        self.take_away(2);
        self.run_for(SECOND)?;
        self.perform(STEP_MAX, "the leader must answer", check_refused_resync())?;
        self.bring_in(3)?;
        let balancer = *self.scenario.balancer_machines().start();
        self.attach_at(balancer, &kept)?;
        self.attach_at(balancer, &moved)?;
        self.bring_in(2)?;
        self.await_census("the split must end", |it| it.is_steady(NEW) && !it.is_splitting(OLD))?;
        // The control API may wait for its next map at the node that was away.
        self.run_for(STEP_MAX / 2)?;
        (0..3).try_for_each(|shard| self.make_leader(shard, 2))?;

        let members = self.records.census.lock().members(NEW);
        let copy = self.disks[2].after_crash(0);
        self.attach_at(balancer, &moved)?;
        self.run_for(SECOND / 2)?;
        self.take_away(3);
        self.disks[2] = copy;
        self.bring_in(3)?;
        self.await_census("node 3 must join under a new id", |census| {
            census.is_steady(NEW) && census.members(NEW) != members
        })?;
        self.run_for(TEMPTATION)?;
        for (shard, from, to) in [(NEW, 1, 4), (OLD, 1, 4), (OLD, 2, 5), (NEW, 2, 5)] {
            self.move_replica(shard, from, to)?;
        }
        Ok(())
    }

    /// An operator recovers the old shard from a replica that has missed the split. It must serve
    /// only the volumes that have stayed.
    pub(crate) fn recover_behind_split(&mut self) -> anyhow::Result<()> {
        let (kept, moved) = self.prepare_split()?;
        self.split_without_node_3()?;
        self.return_behind_split()?;
        let reader = self.records.census.lock().reader(3, OLD)?;
        let shard = ConfirmedShard { shard: OLD, last: (reader.applied_term(), reader.applied()) };
        drop(reader);
        self.take_away(3);
        self.records.census.lock().end();
        let disk: Arc<dyn Disk> = Arc::new(self.disks[2].clone());
        recover(&disk, &[shard], FormatLevel::LATEST, nbd_consensus::decode_change)?;
        self.hold_both_ways(1, 3, false);
        self.bring_in(3)?;
        self.perform(STEP_MAX, "the recovered shard must serve", async move {
            loop {
                let serves = has_volume(3, &kept).await?;
                ensure!(!has_volume(3, &moved).await?, "the recovered shard serves a moved volume");
                if serves {
                    return Ok(());
                }
                sleep(POLL_INTERVAL / 4).await;
            }
        })
    }

    /// Places the leaders. Returns a volume that will stay, and one that will move.
    fn prepare_split(&mut self) -> anyhow::Result<(String, String)> {
        let [kept, moved] = [LOW, HIGH].map(|place| place.name("plain", &self.scenario));
        for name in [&kept, &moved] {
            self.demand("POST", "/volumes".into(), json!({"name": name, "size": SIZE}))?;
        }
        self.make_leader(0, 2)?;
        self.make_leader(1, 1)?;
        self.run_for(SECOND / 2)?;
        Ok((kept, moved))
    }

    /// Node 3 loses power between its checkpoint and the entry. Returns once node 1 has applied it.
    fn split_without_node_3(&mut self) -> anyhow::Result<()> {
        self.order_split(OLD)?;
        self.await_census("the split must get a number", |it| it.split_stepped_at().is_some())?;
        // The leader waits for its own checkpoint, while the other nodes report theirs.
        self.machines[0].disk_period = u64::MAX;
        self.run_for(80 * MILLISECOND)?;
        self.take_away(3);
        // A log always keeps its last entry, so only the lack of two entries causes a resync.
        let (api, name) = (Api::new(&self.scenario), LOW.name("late", &self.scenario));
        let body = json!({"name": name, "size": SIZE});
        let creation = async move { api.call("POST", "/volumes", body).await.map(drop) };
        self.spawn(self.scenario.client_machine(), Box::pin(creation))?;
        self.run_for(80 * MILLISECOND)?;
        self.machines[0].disk_period = 1;
        self.await_census("the split must be applied", |census| census.is_splitting(OLD))
    }

    /// Node 3 reaches the map and the new shard, but not the leader of the old shard.
    fn return_behind_split(&mut self) -> anyhow::Result<()> {
        self.await_census("the split must end", |it| it.is_steady(NEW) && !it.is_splitting(OLD))?;
        for (shard, node) in [(0, 2), (1, 1), (2, 2)] {
            self.make_leader(shard, node)?;
        }
        self.hold_both_ways(1, 3, true);
        self.bring_in(3)?;
        self.run_for(TEMPTATION)
    }

    fn hold_both_ways(&self, one: usize, other: usize, held: bool) {
        self.network.hold(one, other, held);
        self.network.hold(other, one, held);
    }

    pub(super) fn attach_at(&mut self, server: usize, volume: &str) -> anyhow::Result<Connection> {
        let (volume, mut rng) = (volume.to_owned(), StdRng::from_rng(&mut self.fault_rng));
        self.perform(STEP_MAX, "a client must attach", async move {
            Ok(attach(server..=server, &volume, Duration::from_secs(60), &mut rng).await?.1)
        })
    }
}

/// Asks for a resync as node 2 would without a look at its log. The new shard relies on its rows.
async fn check_refused_resync() -> anyhow::Result<()> {
    // The founders of this shard begin with node 2.
    let to = v1::ChunksAddress { cluster: CLUSTER.into(), shard: OLD.0, from: 1, to: 0 };
    let request = v1::SnapshotRequest { to: Some(to), ..Default::default() };
    let refusal = ChunksClient::new(channel_to(1)?).snapshot(request).await.err();
    let is_refused = refusal.is_some_and(|status| status.message().contains("being split"));
    ensure!(is_refused, "a needed voter may pass the split before the new shard has a leader");
    Ok(())
}

fn target(shard: ShardId) -> v1::ShardTarget {
    v1::ShardTarget { cluster: CLUSTER.into(), shard: shard.0, ..Default::default() }
}

/// Whether the old shard's replica on a node describes the volume without delay.
async fn has_volume(node: usize, name: &str) -> anyhow::Result<bool> {
    let request = v1::GetVolumeRequest { target: Some(target(OLD)), name: name.into(), deleted: 0 };
    let mut control = ControlClient::new(channel_to(node)?);
    Ok(control.get_volume(with_timeout(CALL_MAX, request)).await.is_ok())
}

/// Whether the new shard's replica on a node has made the volume larger.
async fn resize(node: usize, name: &str) -> anyhow::Result<bool> {
    let (mut control, target) = (ControlClient::new(channel_to(node)?), Some(target(NEW)));
    let request = v1::GetVolumeRequest { target: target.clone(), name: name.into(), deleted: 0 };
    let found = control.get_volume(with_timeout(CALL_MAX, request)).await.ok();
    let Some(volume) = found.and_then(|reply| reply.into_inner().volume) else { return Ok(false) };
    let (volume, size) = (volume.id, 2 * SIZE);
    let request = v1::ResizeVolumeRequest { target, volume, size, ..Default::default() };
    Ok(control.resize_volume(request).await.is_ok())
}
