//! The volumes that have a name which a job has backed up, and that no job covers any more.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use nbd_api::copies::is_backup_waived;
use nbd_api::{Labels, Volume};
use serde::{Deserialize, Serialize};

use super::record::Jobs;
use super::volumes::{needs_backup, short_name, visit};
use crate::service::state::Api;

const LISTED_MAX: usize = 3;

/// What the last run of a job has found, in a record of bounded size.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Left {
    pub(super) count: u64,
    /// Some of them. The one that was changed last is first.
    pub(super) names: Vec<String>,
}

impl Left {
    pub(super) fn of(mut volumes: Vec<Volume>) -> Self {
        // A volume can get its labels at the end of its restore.
        volumes.retain(|volume| volume.fill.is_none());
        volumes.sort_by_key(|volume| Reverse(volume.modified));
        let names = volumes.iter().take(LISTED_MAX).map(short_name).collect();
        Self { count: volumes.len() as u64, names }
    }

    /// Drops the listed volumes that are no longer uncovered. `None` while a shard is silent.
    pub(super) async fn checked(&self, api: &Api) -> Option<Self> {
        let (jobs, mut uncovered) = (api.stored::<Jobs>(), BTreeSet::new());
        let add = |volume: Volume| {
            uncovered.extend(is_uncovered(&jobs, &volume).then(|| short_name(&volume)));
        };
        visit(api, &Labels::new(), add).await.ok().filter(Vec::is_empty)?;
        let names = Vec::from_iter(self.names.iter().filter(|it| uncovered.contains(*it)).cloned());
        let count = self.count.saturating_sub((self.names.len() - names.len()) as u64);
        Some(Self { count, names })
    }

    pub(super) const fn has_unlisted(&self) -> bool {
        self.count > self.names.len() as u64
    }
}

/// Whether `volume` may need backups, and no job makes them.
pub(super) fn is_uncovered(jobs: &Jobs, volume: &Volume) -> bool {
    let has = |(name, value): (&String, &String)| volume.labels.get(name) == Some(value);
    needs_backup(volume)
        && !is_backup_waived(&volume.labels)
        && !jobs.jobs.iter().any(|job| job.settings.labels.iter().all(has))
}
