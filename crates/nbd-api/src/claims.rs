//! Deleted claims of Kubernetes whose volumes stay for their VolumeSnapshots.
//!
//! The cluster knows them only by the labels that the CSI driver sets. Such a volume is first
//! *kept* with all its data, and then *emptied*.
//!
//! An undelete can race with the emptying. The driver sets [`EMPTYING_LABEL`], and an undelete
//! removes [`DELETED_LABEL`]. Each continues only if its reply lacks the change of the other.

pub use nbd_model::label_names::{
    EMPTYING_LABEL, KEPT_BRANCH_LABEL, KEPT_SCHEDULE_LABEL, KEPT_UNTIL_LABEL,
};

use crate::{DELETED_LABEL, Timestamp, Volume};

/// The labels that go when the volume is emptied or undeleted.
pub const KEPT_LABELS: [&str; 4] =
    [KEPT_UNTIL_LABEL, KEPT_BRANCH_LABEL, KEPT_SCHEDULE_LABEL, EMPTYING_LABEL];

/// The size of an emptied volume. No claim is that small.
pub const EMPTIED_BYTES: u64 = 4096;

impl Volume {
    /// An id that changes with each rollback.
    #[must_use]
    pub fn branch_or_id(&self) -> &str {
        self.branch.as_deref().unwrap_or(&self.id)
    }

    /// The time from which the driver may empty the volume, if its claim was deleted.
    #[must_use]
    pub fn claim_kept_until(&self) -> Option<Timestamp> {
        let is_kept = self.labels.contains_key(DELETED_LABEL)
            && self.labels.get(KEPT_BRANCH_LABEL)? == self.branch_or_id();
        self.labels.get(KEPT_UNTIL_LABEL).filter(|_| is_kept)?.parse().ok()
    }

    /// Whether the claim was deleted, and only the volume's snapshots have data.
    #[must_use]
    pub fn is_emptied_claim(&self) -> bool {
        self.labels.contains_key(DELETED_LABEL) && self.size == EMPTIED_BYTES
    }

    /// Whether the volume is kept or emptied.
    #[must_use]
    pub fn is_deleted_claim(&self) -> bool {
        self.claim_kept_until().is_some() || self.is_emptied_claim()
    }
}
