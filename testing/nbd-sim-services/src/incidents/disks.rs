//! Incidents with the disk of one node. All of them happen in a cluster with one shard.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use nbd_log::io::{Disk as _, MemoryDisk, OpenMode};
use nbd_model::{ChunkIndex, FormatLevel, ShardId};
use nbd_sim::time::{MILLISECOND, SECOND};
use nbd_store::{NodeStore, StoreOptions};
use rand::RngExt as _;

use super::STEP_MAX;
use crate::faults::Recovery;
use crate::http::Api;
use crate::world::World;

/// One more than a group has room for learners.
const REPLACEMENTS: usize = 8;

/// A node with such a disk needs seconds to catch up.
const SLOW_DISK_PERIOD: u64 = 200 * MILLISECOND;

/// The smallest log that a node accepts: four segments.
const SMALL_LOG_BYTES: u64 = 16 << 20;

/// A small resync needs fewer syncs than this.
const RESYNC_SYNCS: u64 = 12;

impl World {
    /// A node gets one empty disk after the other, and loses each before it has caught up. It must
    /// join with each of them.
    pub(crate) fn replace_disk_repeatedly(&mut self, node: usize) -> anyhow::Result<()> {
        let api = Api::new(&self.scenario);
        // The founders have the first ids.
        let mut newest = 3;
        self.machines[node - 1].disk_period = SLOW_DISK_PERIOD;
        for count in 1..=REPLACEMENTS {
            self.cut_power(node, self.now);
            self.disks[node - 1] = MemoryDisk::new(self.fault_rng.random());
            let promise = format!("node {node} must join with its new disk {count}");
            newest = self.perform(STEP_MAX, &promise, async move {
                loop {
                    let members = api.members(0).await?;
                    if let Some(joined) = members.iter().find(|member| member.replica > newest) {
                        return Ok(joined.replica);
                    }
                }
            })?;
        }
        self.machines[node - 1].disk_period = 1;
        Ok(())
    }

    /// One replica loses a chunk without any trace of damage. The scrub must restore the chunk
    /// before the replicas are compared at the end.
    pub(crate) fn lose_chunk(&mut self, node: usize) -> anyhow::Result<()> {
        // No client uses this volume, because a leader without the chunk would return zeroes.
        let volume = self.fill_new_volume(0, 1)?;
        // A follower applies the write only after the client has its answer.
        self.run_for(SECOND / 2)?;
        self.stop_node(node)?;
        let chunk = ChunkIndex(self.fault_rng.random_range(0..16));
        remove_chunk(&self.disks[node - 1], node, &volume, chunk)?;
        self.restart(node)
    }

    /// A node starts again with a limit that its log exceeds. It must free the disk space.
    pub(crate) fn shrink_log(&mut self, node: usize) -> anyhow::Result<()> {
        self.fill_new_volume(0, (SMALL_LOG_BYTES >> 20) + 2)?;
        let before = log_bytes(&self.disks[node - 1]);
        ensure!(before > SMALL_LOG_BYTES, "the log has grown to only {before} bytes");
        self.node_flags = &["--log-bytes-max=16MiB"];
        // Without a final checkpoint, the node still needs all of its log when it starts.
        if self.fault_rng.random() {
            self.cut_power(node, self.now);
        } else {
            self.stop_node(node)?;
            self.restart(node)?;
        }
        self.run_until(STEP_MAX, "the log must shrink to its new limit", |world| {
            log_bytes(&world.disks[node - 1]) <= SMALL_LOG_BYTES
        })
    }

    /// Another program fills the disk of a node at a random step of its resync. The node must
    /// still stop when it is told to.
    pub(crate) fn fill_disk_in_resync(&mut self, node: usize) -> anyhow::Result<()> {
        self.stop_node(node)?;
        // The leader frees the log that the node needs.
        self.fill_new_volume(0, 6)?;
        self.run_for(SECOND / 2)?;
        self.restart(node)?;
        // The store opens in the first steps.
        self.run_for(10 * MILLISECOND)?;
        let last_sync =
            self.disks[node - 1].sync_points() + self.fault_rng.random_range(0..RESYNC_SYNCS);
        self.run_until(STEP_MAX, "the node must store what it has missed", |world| {
            world.disks[node - 1].sync_points() >= last_sync
        })?;
        self.fill_disk(node, 0);
        self.run_for(SECOND)?;
        self.stop_node(node)?;
        self.recoveries.push((self.now, Recovery::DiskSpace(node)));
        self.recoveries.push((self.now, Recovery::Start(node)));
        Ok(())
    }
}

/// The total size of the files in the log of a node.
fn log_bytes(disk: &MemoryDisk) -> u64 {
    let len = |name| disk.open(&format!("log/{name}"), OpenMode::Existing)?.len();
    disk.list("log").unwrap_or_default().into_iter().flat_map(len).sum()
}

/// Removes a chunk of shard 0 from the store of a stopped node.
fn remove_chunk(
    disk: &MemoryDisk,
    node: usize,
    volume: &str,
    chunk: ChunkIndex,
) -> anyhow::Result<()> {
    let options = StoreOptions {
        cluster: "simulated".parse()?,
        node: format!("n{node}").parse()?,
        shards: vec![ShardId(0)],
        segment_bytes: 4 << 20,
        log_bytes_max: 48 << 20,
        log_cache_bytes: 1 << 20,
        checkpoint_log_bytes: 4 << 20,
        meta_cache_bytes: 1 << 20,
        space_reserve_bytes: 0,
        level_max: FormatLevel::LATEST,
        decode_change: nbd_consensus::decode_change,
        rng_seed: rand::random(),
    };
    let mut store = NodeStore::open(Arc::new(disk.clone()), options)?;
    let reader = &store.shards[0].reader;
    let found = reader.volumes().into_iter().find(|info| *info.name == *volume);
    let volume = found.context("the node lacks the volume")?.id;
    ensure!(
        reader.stored().read_chunk(volume, chunk)?.is_some(),
        "the node has not stored the chunk"
    );
    Ok(store.checkpointer.discard_chunks(ShardId(0), reader.applied(), &[(volume, chunk)])?)
}
