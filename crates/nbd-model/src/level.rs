//! Format levels: which records and commands the replicas of a shard may write.
//!
//! Each shard has a level. A program reads all levels up to its own maximum, and writes nothing
//! that the shard's level does not allow. So every node can return to an earlier program until an
//! operator asks for a higher level.

use std::fmt;

/// A set of stored formats and commands. A release fixes the content of its level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FormatLevel(u32);

impl FormatLevel {
    /// Identity 1, log 1, `meta.redb` 3, shard snapshot 2, and the commands 1 to 15.
    pub const FIRST: Self = Self(1);

    /// Adds the cluster ID and the names of removed nodes: `meta.redb` 4, shard snapshot 3, and the
    /// commands 16 to 18.
    pub const CLUSTER_ID: Self = Self(2);

    /// Adds readers and single writers: `meta.redb` 5, shard snapshot 4, and the commands 19 to 21.
    pub const WRITERS: Self = Self(3);

    /// Adds snapshots, schedules and clones: `meta.redb` 6, shard snapshot 5, and the commands 22
    /// to 33.
    pub const SNAPSHOTS: Self = Self(4);

    /// Adds log batches whose large payloads lie in the data file: `meta.redb` 7 and shard
    /// snapshot 6.
    pub const DIRECT_WRITES: Self = Self(5);

    /// Adds the limits of volumes, the cluster map, moves and splits: `meta.redb` 8, shard
    /// snapshot 7, and the commands 34 to 40.
    pub const GROWTH: Self = Self(6);

    /// Adds the wanted copies and the recovery numbers of shards to the map, the fills of
    /// volumes, queues of writers, and snapshot groups: `meta.redb` 9, shard snapshot 8, and
    /// the commands 41 to 50.
    pub const HEALING: Self = Self(7);

    /// Lets the chunks of a deleted or rolled back volume outlast their checkpoint: `meta.redb` 10
    /// and shard snapshot 9. Adds the estimate of rows to trims, write-zeroes and shrinks, and
    /// the copy rate to the map.
    pub const ENDED_BRANCHES: Self = Self(8);

    /// The highest level that this release supports.
    pub const LATEST: Self = Self::ENDED_BRANCHES;

    /// A level for tests of upgrades, which no release supports.
    pub const TRIAL: Self = Self::LATEST.next();

    /// Returns `None` for 0.
    #[must_use]
    pub const fn new(level: u32) -> Option<Self> {
        if level == 0 { None } else { Some(Self(level)) }
    }

    /// The level that another process has reported. Programs that know no levels report 0.
    #[must_use]
    pub const fn reported(level: u32) -> Self {
        if level == 0 { Self::FIRST } else { Self(level) }
    }

    /// The number of the level, from 1.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// The level after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Checks that a program with the maximum `level_max` supports this level.
    ///
    /// # Errors
    /// This level is higher.
    pub const fn check(self, level_max: Self) -> Result<(), UnsupportedLevel> {
        if self.0 <= level_max.0 {
            Ok(())
        } else {
            Err(UnsupportedLevel { level: self, level_max })
        }
    }
}

impl Default for FormatLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for FormatLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A program is too old for a level.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "format level {level} is needed, but the program supports only levels up to {level_max}: \
     install a newer release"
)]
pub struct UnsupportedLevel {
    /// The level that is needed.
    pub level: FormatLevel,
    /// The highest level that the program supports.
    pub level_max: FormatLevel,
}
