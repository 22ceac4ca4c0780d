//! Planted faults: bugs of earlier versions that a simulation enables to prove that it finds them.
//!
//! Production code calls [`is_planted`] at the location of each former bug:
//!
//! ```
//! use nbd_planted::{Fault, is_planted};
//!
//! let transfers_leadership = !is_planted(Fault::HungLeaderStays);
//! assert!(transfers_leadership);
//! ```
//!
//! Without the cargo feature `planted-faults`, [`is_planted`] always returns `false`, and the
//! compiler removes the faulty code. `cargo xtask deps` checks that a normal build lacks the
//! feature. With the feature, the enabled fault is thread-local, because each simulation runs on
//! its own thread.

#[cfg(feature = "planted-faults")]
use std::cell::Cell;

macro_rules! faults {
    ($($(#[$doc:meta])* $fault:ident = $name:literal,)*) => {
        /// A bug of an earlier version that a simulation can enable.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Fault {$(
            $(#[$doc])*
            $fault,
        )*}

        #[cfg(feature = "planted-faults")]
        impl Fault {
            /// All faults with their names.
            pub const ALL: &[(&str, Self)] = &[$(($name, Self::$fault)),*];
        }
    };
}

faults! {
    /// Recovery truncates the log at a transient bit flip instead of reading the bytes again.
    MisreadLogCut = "misread-log-cut",
    /// A follower in the read mode `quorum` ignores the leader's lease.
    ForeignLeaseIgnored = "foreign-lease-ignored",
    /// A leader with a hung disk does not transfer leadership.
    HungLeaderStays = "hung-leader-stays",
    /// A replica reports a checkpoint to its Raft group while a snapshot is being installed.
    CheckpointWhileInstalling = "checkpoint-while-installing",
    /// The leader offers no snapshot to a follower that needs a damaged log entry.
    DamagedEntryNeeded = "damaged-entry-needed",
    /// A membership change is reported as complete before a majority knows that it is committed.
    ChangeReportedEarly = "change-reported-early",
}

#[cfg(feature = "planted-faults")]
thread_local! {
    static PLANTED: Cell<Option<Fault>> = const { Cell::new(None) };
}

/// Enables `fault` on this thread, replacing any earlier fault. `None` disables all faults.
#[cfg(feature = "planted-faults")]
pub fn plant(fault: Option<Fault>) {
    PLANTED.set(fault);
}

/// Does nothing, because this build has no planted faults.
#[cfg(not(feature = "planted-faults"))]
pub const fn plant(_fault: Option<Fault>) {}

/// Whether `fault` is enabled on this thread.
#[cfg(feature = "planted-faults")]
#[must_use]
pub fn is_planted(fault: Fault) -> bool {
    PLANTED.get() == Some(fault)
}

/// Always `false`, because this build has no planted faults.
#[cfg(not(feature = "planted-faults"))]
#[must_use]
pub const fn is_planted(_fault: Fault) -> bool {
    false
}
