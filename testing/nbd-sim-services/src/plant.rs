//! Planted faults of the simulated machines.

/// A deliberate defect that the simulation must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Plant {
    /// All nodes lose power after the work, and their disks lose the latest durable writes.
    ForgetfulDisks,
}
