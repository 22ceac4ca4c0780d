//! Random numbers, all derived from one seed.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::time::Nanos;

/// Independent random streams, one for each purpose. An extra draw for a fault therefore does not
/// change the clients' choices.
#[derive(Debug, Clone, Copy)]
pub struct Streams {
    seed: u64,
}

/// What a stream is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The parameters of the run.
    Profile,
    /// Network delays and losses.
    Network,
    /// Client requests.
    Workload,
    /// Timing and targets of faults.
    Nemesis,
    /// Delays inside nodes.
    Nodes,
    /// The content of a disk after a crash.
    Disks,
    /// Whether and how the run takes snapshots.
    SnapshotProfile,
    /// Commands for snapshots and clones, and their targets.
    Snapshots,
}

impl Streams {
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self { seed }
    }

    /// The stream for this purpose, from its beginning.
    #[must_use]
    pub fn of(self, purpose: Purpose) -> StdRng {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&self.seed.to_le_bytes());
        bytes[8] = purpose as u8 + 1;
        StdRng::from_seed(bytes)
    }
}

/// Common random draws.
pub trait Draw {
    /// Returns true with a probability of `ppm` parts per million.
    fn chance(&mut self, ppm: u32) -> bool;

    /// Draws a duration in `min..=max`.
    fn span(&mut self, min: Nanos, max: Nanos) -> Nanos;
}

impl<R: RngExt> Draw for R {
    fn chance(&mut self, ppm: u32) -> bool {
        ppm > 0 && self.random_range(0..1_000_000) < ppm
    }

    fn span(&mut self, min: Nanos, max: Nanos) -> Nanos {
        self.random_range(min..=max.max(min))
    }
}
