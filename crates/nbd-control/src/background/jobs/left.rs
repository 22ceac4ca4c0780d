//! The volumes that have a name which a job has backed up, and that no job covers any more.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use nbd_api::copies::is_backup_waived;
use nbd_api::text::clipped;
use nbd_api::{Labels, Volume};
use serde::{Deserialize, Serialize};

use super::record::Jobs;
use super::volumes::{NAME_BYTES_MAX, needs_backup, visit};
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
        let names = volumes.iter().take(LISTED_MAX).map(listed_name).collect();
        Self { count: volumes.len() as u64, names }
    }

    /// Drops the listed volumes that are no longer uncovered. `None` while a shard is silent.
    pub(super) async fn checked(&self, api: &Api) -> Option<Self> {
        let (jobs, mut uncovered, mut total) = (api.stored::<Jobs>(), BTreeSet::new(), 0);
        let add = |volume: Volume| {
            if is_uncovered(&jobs, &volume) {
                uncovered.insert(listed_name(&volume));
                total += 1;
            }
        };
        visit(api, &Labels::new(), add).await.ok().filter(Vec::is_empty)?;
        let names = Vec::from_iter(self.names.iter().filter(|it| uncovered.contains(*it)).cloned());
        let count = self.count.saturating_sub((self.names.len() - names.len()) as u64);
        Some(Self { count: count.min(total), names })
    }

    /// A listed name that is short enough to be complete.
    pub(super) fn whole_name(&self) -> Option<&str> {
        self.names.iter().map(String::as_str).find(|name| !name.ends_with("..."))
    }
}

fn listed_name(volume: &Volume) -> String {
    clipped(&volume.name, NAME_BYTES_MAX)
}

/// Whether `volume` may need backups, and no job makes them.
pub(super) fn is_uncovered(jobs: &Jobs, volume: &Volume) -> bool {
    let has = |(name, value): (&String, &String)| volume.labels.get(name) == Some(value);
    needs_backup(volume)
        && !is_backup_waived(&volume.labels)
        && !jobs.jobs.iter().any(|job| job.settings.labels.iter().all(has))
}
