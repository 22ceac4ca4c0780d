//! What the simulation does wrong on purpose.

/// Something wrong on purpose, to show that the simulation notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Plant {
    /// Power losses take up to a second of durable data from disks.
    ForgetfulDisks,
}
