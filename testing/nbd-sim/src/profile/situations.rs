//! Situations that the usual workloads and faults almost never reach.
//!
//! Each situation is a named profile. Some random profiles also get one, on top of their own
//! faults.

use rand::RngExt;
use rand::rngs::StdRng;

use super::{Access, FaultKind, Profile, SnapshotProfile};
use crate::random::Draw;
use crate::time::{MILLISECOND, Nanos, SECOND};

const SITUATIONS: [&str; 7] = ["trims", "holes", "steady", "busy", "removals", "returns", "queues"];

/// The share of random profiles that get a situation, in parts per million.
const SITUATION_PPM: u32 = 50_000;

impl Profile {
    pub(super) fn maybe_add_situation(&mut self, rng: &mut StdRng) {
        if rng.chance(SITUATION_PPM) {
            let name = SITUATIONS[rng.random_range(0..SITUATIONS.len())];
            self.add_situation(name, rng);
        }
    }

    /// Adds the workload and the faults of a situation. Returns false if the name is unknown.
    pub(super) fn add_situation(&mut self, name: &str, rng: &mut StdRng) -> bool {
        let kinds: &[FaultKind] = match name {
            "trims" => {
                self.force_resyncs(rng, 100 * MILLISECOND);
                (self.access, self.sectors) = (Access::Wandering, 4_096);
                self.chunk_trims_ppm = 500_000;
                &[FaultKind::Absence]
            }
            "followers" => {
                self.force_resyncs(rng, 100 * MILLISECOND);
                (self.local_reads, self.single_writers) = (true, true);
                (self.shards, self.volumes, self.clients) = (1, 1, rng.random_range(1..=3));
                (self.operations, self.depth, self.think_max) = (1_500, 4, 6 * MILLISECOND);
                (self.hot_sectors, self.reads_ppm) = (12, 800_000);
                // A follower can then apply a write before the leader does.
                (self.disk.stall_ppm, self.disk.stall_max) = (30_000, 100 * MILLISECOND);
                self.split_reads(rng);
                let other = [
                    FaultKind::Transfer,
                    FaultKind::CutLeader,
                    FaultKind::Resize,
                    FaultKind::Disconnect,
                    FaultKind::Crash,
                ];
                self.faults.insert(other[rng.random_range(0..other.len())], 2 * SECOND);
                &[FaultKind::Absence]
            }
            "holes" => {
                self.force_resyncs(rng, 200 * MILLISECOND);
                (self.access, self.sectors) = (Access::Sparse, 128 * rng.random_range(4..=8));
                &[FaultKind::Absence]
            }
            "steady" => {
                self.force_resyncs(rng, 150 * MILLISECOND);
                (self.steady_load, self.operations) = (true, 150);
                &[FaultKind::Absence, FaultKind::Replace]
            }
            "busy" => {
                self.force_resyncs(rng, 60 * MILLISECOND);
                (self.steady_load, self.operations) = (true, 150);
                &[FaultKind::BusyDisk, FaultKind::Absence, FaultKind::Transfer]
            }
            "removals" => {
                self.force_resyncs(rng, 600 * MILLISECOND);
                self.operations = 150;
                // A lost disk during a removal could leave no majority.
                self.faults.remove(&FaultKind::Wipe);
                &[FaultKind::Absence, FaultKind::RemoveVoter]
            }
            "returns" => {
                self.slow_down_clients();
                // A majority must remain while one node is away and another is replaced.
                (self.nodes, self.operations) = (5, 150);
                &[FaultKind::FlappingLink, FaultKind::Replace]
            }
            "queues" => {
                (self.operations, self.think_max) = (400, 15 * MILLISECOND);
                (self.reads_ppm, self.long_writes_ppm) = (100_000, 0);
                self.faults.insert(FaultKind::HungDisk, SECOND / 2);
                &[FaultKind::Reset]
            }
            "losses" => {
                self.force_resyncs(rng, 100 * MILLISECOND);
                self.flips_everywhere = true;
                self.faults.insert(FaultKind::BitFlip, 20 * MILLISECOND);
                &[FaultKind::Absence]
            }
            "snapshots" => {
                self.stress_snapshots(rng);
                self.checkpoint_interval = rng.span(50 * MILLISECOND, 400 * MILLISECOND);
                self.faults.insert(FaultKind::CrashInCheckpoint, 400 * MILLISECOND);
                &[FaultKind::Resize]
            }
            "histories" => {
                self.force_resyncs(rng, 200 * MILLISECOND);
                self.stress_snapshots(rng);
                &[FaultKind::Absence]
            }
            "flattens" => {
                self.force_resyncs(rng, 150 * MILLISECOND);
                self.stress_snapshots(rng);
                self.snapshots.iter_mut().for_each(|of| of.only_flattens = true);
                (self.sectors, self.hot_sectors, self.page_chunks) = (384, 384, 3);
                self.retention_bytes = vec![0, 4 << 20, 0];
                &[FaultKind::Strand]
            }
            "crowded" => {
                self.add_situation(if rng.random() { "histories" } else { "flattens" }, rng);
                self.fetch_no_space_ppm = 300_000;
                &[]
            }
            "sources" => {
                self.add_situation(if rng.random() { "histories" } else { "flattens" }, rng);
                self.transfer_delay_max = rng.span(5 * MILLISECOND, 60 * MILLISECOND);
                &[FaultKind::WipeSource]
            }
            "direct" => {
                self.sectors = 128 * rng.random_range(3..=16);
                (self.hot_sectors, self.large_writes_ppm) = (self.sectors, 400_000);
                (self.log_cache_bytes, self.retention_bytes) = (0, vec![4 << 20]);
                self.checkpoint_interval = rng.span(50 * MILLISECOND, 400 * MILLISECOND);
                self.faults.insert(FaultKind::Crash, 300 * MILLISECOND);
                &[FaultKind::CrashInCheckpoint, FaultKind::Strand]
            }
            "megabytes" => {
                self.add_situation("direct", rng);
                (self.sectors, self.hot_sectors, self.operations) = (4_096, 2_048, 300);
                // Longer writes are cut to 1 MiB, which makes this limit a frequent size.
                (self.large_write_chunks_max, self.segment_bytes) = (32, 4 << 20);
                &[]
            }
            "backlogs" => {
                use FaultKind::{Absence, Crash, FullDisk, Replace, Transfer};
                self.force_resyncs(rng, 150 * MILLISECOND);
                (self.sectors, self.hot_sectors) = (2_048, 2_048);
                (self.log_cache_bytes, self.retention_bytes) = (0, vec![16 << 10]);
                self.backlog_bytes = rng.random_range(1..=3_u64) * self.segment_bytes;
                (self.shards, self.volumes) = (rng.random_range(1..=2), 2);
                self.faults.extend([Crash, FullDisk, Replace].map(|kind| (kind, 6 * SECOND)));
                &[Absence, Transfer]
            }
            "sick" => {
                self.slow_down_clients();
                self.operations = 400;
                &[FaultKind::SickParts]
            }
            "groups" => {
                self.stress_cuts(rng);
                &[]
            }
            _ => return false,
        };
        self.faults.extend(kinds.iter().map(|kind| (*kind, kind.mean_interval())));
        true
    }

    /// Changes a few chunks between many commands for snapshots and clones.
    fn stress_snapshots(&mut self, rng: &mut StdRng) {
        self.sectors = 128 * rng.random_range(3..=8);
        (self.hot_sectors, self.chunk_trims_ppm) = (self.sectors, 100_000);
        self.snapshots = Some(SnapshotProfile {
            commands_ppm: 300_000,
            snapshots_max: rng.random_range(2..=6),
            branches: true,
            only_flattens: false,
            renames: false,
            raises_level: false,
            step_rows: None,
        });
    }

    /// Writes so rarely that many cuts pass without a hold, and many do not.
    fn stress_cuts(&mut self, rng: &mut StdRng) {
        use FaultKind::{Crash, CrashInCheckpoint, Partition, Recreate, Resize, Strand, Transfer};
        self.stress_snapshots(rng);
        self.snapshots.iter_mut().for_each(|of| of.commands_ppm = 150_000);
        (self.takes_groups, self.nodes, self.balancers) = (true, 3, 2);
        (self.shards, self.volumes, self.clients) = (rng.random_range(2..=3), 3, 3);
        (self.operations, self.think_max) = (200, rng.span(150 * MILLISECOND, 500 * MILLISECOND));
        let kinds = [Crash, CrashInCheckpoint, Partition, Recreate, Resize, Strand, Transfer];
        self.faults.extend(kinds.map(|kind| (kind, rng.span(2 * SECOND, 10 * SECOND))));
    }

    /// Spreads a few small mutations over several seconds.
    const fn slow_down_clients(&mut self) {
        (self.shards, self.volumes) = (1, 1);
        (self.clients, self.depth, self.think_max) = (2, 1, 60 * MILLISECOND);
        (self.reads_ppm, self.long_writes_ppm) = (50_000, 0);
    }

    /// Keeps no log for absent followers, and lets checkpoints run between the steps of a resync.
    fn force_resyncs(&mut self, rng: &mut StdRng, step_max: Nanos) {
        self.slow_down_clients();
        (self.nodes, self.operations) = (3, 250);
        self.retention_bytes = vec![0];
        self.checkpoint_interval = rng.span(50 * MILLISECOND, 150 * MILLISECOND);
        self.transfer_delay_max = rng.span(step_max / 2, step_max);
        self.page_chunks = if rng.random() { 4 } else { 64 };
    }
}
