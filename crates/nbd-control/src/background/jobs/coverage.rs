//! How long the volumes of a job have been without a backup, in a record of bounded size.

use jiff::Timestamp;
use nbd_api::Volume;
use serde::{Deserialize, Serialize};

use super::volumes::{Key, key, short_name};

/// With more volumes behind, a warning can come early, but never late.
const LISTED_MAX: usize = 4;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Coverage {
    /// The volumes that have waited longest, and since when. The oldest is first.
    behind: Vec<(Key, Timestamp)>,
    /// The volume that a warning names: the last one to become overdue, or else the next one.
    #[serde(rename = "first")]
    pub(super) named: Option<String>,
    /// The number of volumes that were overdue after the last pass.
    pub(super) overdue: u64,
    /// No other volume has waited since an earlier time.
    others: Timestamp,
}

impl Coverage {
    pub(super) fn new(now: Timestamp) -> Self {
        Self { others: now, ..Self::default() }
    }

    /// Since when a volume may have been without a backup.
    pub(super) fn since(&self) -> Timestamp {
        self.behind.first().map_or(self.others, |(_, since)| self.others.min(*since))
    }

    pub(super) fn behind_since(&self, volume: &Volume) -> Option<Timestamp> {
        let wanted = key(volume);
        self.behind.iter().find(|(it, _)| *it == wanted).map(|(_, since)| *since)
    }

    /// The state after a run that has backed up all volumes but the `missed` ones. Those are
    /// overdue that have waited since before `limit`.
    pub(super) fn after(&self, missed: &[Volume], ended: Timestamp, limit: Timestamp) -> Self {
        let since = |volume: &Volume| {
            let unlisted = self.others.max(volume.created.unwrap_or_default());
            self.behind_since(volume).unwrap_or(unlisted).min(ended)
        };
        let mut all = Vec::from_iter(missed.iter().map(|volume| (since(volume), volume)));
        all.sort_by_key(|(since, volume)| (*since, key(volume)));
        let overdue = all.partition_point(|(since, _)| *since < limit);
        Self {
            behind: all.iter().take(LISTED_MAX).map(|(since, it)| (key(it), *since)).collect(),
            named: all.get(overdue.saturating_sub(1)).map(|(_, volume)| short_name(volume)),
            overdue: overdue as u64,
            others: all.get(LISTED_MAX).map_or(ended, |(since, _)| *since),
        }
    }
}
