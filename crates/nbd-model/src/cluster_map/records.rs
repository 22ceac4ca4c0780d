//! The parts of the map that only control APIs read.

use std::time::Duration;

/// A control API that is silent for this long loses its leases.
pub const CONTROL_SILENCE_MAX: Duration = Duration::from_secs(10);

/// Maximum size of one record. All records together take at most a quarter of the map.
pub const RECORD_BYTES_MAX: usize = super::MAP_BYTES_MAX / 4 / RecordKind::ALL.len();

/// What a record is about. The number is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum RecordKind {
    /// Where backups go.
    Repositories = 1,
    /// Backup jobs and their results.
    Jobs = 2,
    /// Open and recent restores.
    Restores = 3,
    /// Receivers, and what they were told.
    Notifications = 4,
}

impl RecordKind {
    /// All kinds.
    pub const ALL: [Self; 4] =
        [Self::Repositories, Self::Jobs, Self::Restores, Self::Notifications];

    /// Returns `None` for an unknown number.
    #[must_use]
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u32 == number)
    }

    /// What messages call the content.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Repositories => "repositories",
            Self::Jobs => "jobs",
            Self::Restores => "restores",
            Self::Notifications => "receivers",
        }
    }
}

/// Every process gets the map, so a record has secrets only in sealed form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MapRecord {
    /// Random and never 0. A counter could repeat after shard 0 has lost entries.
    pub revision: u64,
    /// JSON.
    pub text: String,
}
