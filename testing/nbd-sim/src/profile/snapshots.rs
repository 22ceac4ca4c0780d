//! How a run uses snapshots, clones, rollbacks and flattens, and which format levels it has.

use nbd_model::FormatLevel;
use rand::RngExt;

use super::Profile;
use crate::random::{Draw, Purpose, Streams};

/// The share of runs that take snapshots, in parts per million.
const SNAPSHOTS_PPM: u32 = 750_000;

/// The share of those runs that also have direct writes, in parts per million.
const DIRECT_WRITES_PPM: u32 = 500_000;

/// The parameters of a run that takes snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotProfile {
    /// Probability that a command for snapshots or clones follows a request, in parts per million.
    pub commands_ppm: u32,
    /// With this many snapshots in a shard, the user deletes one before taking another.
    pub snapshots_max: usize,
    /// The user also clones, rolls back and flattens volumes.
    pub branches: bool,
    /// The user only creates, flattens and deletes clones.
    pub only_flattens: bool,
    /// The user also renames, undeletes and purges clones.
    pub renames: bool,
    /// The shards begin below the level of snapshots, and are raised after half of the requests.
    pub raises_level: bool,
    /// Ended branches outlast their checkpoint, and one step removes this many of their rows.
    pub step_rows: Option<usize>,
}

impl Profile {
    /// Adds snapshots for most seeds, and large writes for some. No other parameter changes.
    pub(super) fn maybe_add_snapshots(&mut self, seed: u64) {
        let mut rng = Streams::new(seed).of(Purpose::SnapshotProfile);
        let drawn = SnapshotProfile {
            commands_ppm: rng.random_range(10..=50) * (1_000_000 / self.operations),
            snapshots_max: rng.random_range(1..=6),
            branches: rng.chance(700_000),
            only_flattens: false,
            renames: false,
            raises_level: rng.chance(200_000),
            step_rows: None,
        };
        self.snapshots = self.snapshots.or_else(|| rng.chance(SNAPSHOTS_PPM).then_some(drawn));
        if self.snapshots.is_some() && !self.has_direct_writes() && rng.chance(DIRECT_WRITES_PPM) {
            self.large_writes_ppm = rng.random_range(10..=50) * (1_000_000 / self.operations);
        }
        if let Some(snapshots) = self.snapshots.as_mut().filter(|it| !it.only_flattens) {
            snapshots.renames = rng.chance(300_000);
        }
        if let Some(snapshots) = &mut self.snapshots {
            snapshots.step_rows = rng.chance(500_000).then(|| rng.random_range(1..=2));
        }
    }

    /// The same profile without snapshots and direct writes. Most then have format level 1.
    #[must_use]
    pub fn without_snapshots(self) -> Self {
        Self { snapshots: None, takes_groups: false, large_writes_ppm: 0, ..self }
    }

    /// The same profile, in which a checkpoint removes a whole ended branch.
    #[must_use]
    pub fn without_steps(self) -> Self {
        let snapshots = self.snapshots.map(|it| SnapshotProfile { step_rows: None, ..it });
        Self { snapshots, ..self }
    }

    /// Whether nodes store large writes directly in their data files.
    #[must_use]
    pub const fn has_direct_writes(&self) -> bool {
        self.large_writes_ppm > 0
    }

    /// See [`SnapshotProfile::step_rows`].
    #[must_use]
    pub fn step_rows(&self) -> Option<usize> {
        self.snapshots?.step_rows
    }

    /// The format level at which the shards are formed.
    #[must_use]
    pub const fn first_level(&self) -> FormatLevel {
        match self.snapshots {
            Some(SnapshotProfile { raises_level: true, .. }) if !self.migrates => {
                FormatLevel::WRITERS
            }
            _ => self.last_level(),
        }
    }

    /// The format level to which the shards are raised.
    #[must_use]
    pub const fn last_level(&self) -> FormatLevel {
        match self.snapshots {
            Some(SnapshotProfile { step_rows: Some(_), .. }) => FormatLevel::ENDED_BRANCHES,
            _ if self.migrates || self.takes_groups || self.local_reads => FormatLevel::HEALING,
            Some(SnapshotProfile { renames: true, .. }) => FormatLevel::GROWTH,
            _ if self.has_direct_writes() => FormatLevel::DIRECT_WRITES,
            None => FormatLevel::FIRST,
            Some(_) => FormatLevel::SNAPSHOTS,
        }
    }

    /// The size of a node's disk. The store uses a few MiB, and up to 2 more for each snapshot.
    #[must_use]
    pub const fn disk_bytes(&self) -> u64 {
        let segments = if self.snapshots.is_some() || self.has_direct_writes() { 64 } else { 24 };
        segments * self.segment_bytes + 8 * self.backlog_bytes
    }
}
