//! Planted faults of the simulated machines.

/// A deliberate defect that the simulation must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Plant {
    /// Power losses take up to a second of durable data from disks.
    ForgetfulDisks,
}
