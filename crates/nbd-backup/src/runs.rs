//! Records which volumes a cluster no longer has.
//!
//! A record speaks only of the backups of its own cluster. So the first run of a rebuilt cluster
//! says nothing about the volumes of the lost one.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::limits::format::VERSION;
use crate::piece::Role;
use crate::series::Series;
use crate::{Backup, LiveVolume, PruneOptions, Repository, Result, Settings, VolumeId};

/// The volumes that had backups when a run looked, and that its cluster may have deleted since.
#[derive(Debug)]
pub struct Census<'a> {
    repository: &'a Repository,
    cluster: &'a str,
    last_manifests: BTreeMap<VolumeId, Backup>,
    kept: Vec<LiveVolume>,
}

/// Tells which backups are of deleted volumes. It reads the record of each cluster once.
#[derive(Debug)]
pub struct Deletions<'a> {
    repository: &'a Repository,
    records: BTreeMap<String, Record>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    version: u64,
    deleted: BTreeMap<VolumeId, Deletion>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Deletion {
    /// The cluster's last manifest of the volume. A later one shows that the volume is back.
    sequence: u64,
    /// When a run first missed the volume.
    since: Timestamp,
    /// The cluster still kept the deleted volume, so it may have been undeleted since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    may_return: bool,
}

impl Repository {
    /// Begins the record of a run. List the volumes of the cluster after this call, so that no
    /// new volume passes for a deleted one.
    ///
    /// # Errors
    /// The store fails.
    pub async fn census<'a>(&'a self, cluster: &'a str) -> Result<Census<'a>> {
        let last_manifests = self.last_manifests(cluster).await?;
        Ok(Census { repository: self, cluster, last_manifests, kept: Vec::new() })
    }

    /// The records of a cluster, and what the last one says.
    async fn records(&self, cluster: &str) -> Result<(Series<'_>, Record)> {
        let series = Series::of(self, "runs", Role::Run, cluster).await?;
        // Without a sound record, all volumes count as existing.
        let record = series.read_if_sound().await?.unwrap_or_default();
        Ok((series, record))
    }
}

impl Census<'_> {
    /// Names deleted volumes that the cluster can undelete. Their backups do not expire.
    pub fn add_kept(&mut self, volumes: Vec<LiveVolume>) {
        self.kept.extend(volumes);
    }

    /// The names of those `volumes` that have lost the backups which `rules` see. Either the
    /// volume's last backup is one of them, or it has none and its name had one.
    ///
    /// # Errors
    /// The store fails.
    pub async fn lapsed(
        &self,
        volumes: &[LiveVolume],
        rules: &PruneOptions,
    ) -> Result<BTreeSet<String>> {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (id, last) in &self.last_manifests {
            let former = last.identity.iter().flat_map(|it| &it.former_names);
            for name in former.chain([&last.volume]) {
                by_name.entry(name).or_default().push((*id, last));
            }
        }
        let mut lapsed = BTreeSet::new();
        for volume in volumes {
            let Some(named) = by_name.get(&volume.name) else { continue };
            let has_made = named.iter().any(|(_, last)| volume.may_have_made(last));
            let is_seen = |it: &Backup| it.volume == volume.name && rules.sees(it);
            for (id, last) in named {
                let has_lapsed = if has_made {
                    volume.may_have_made(last) && is_seen(last)
                } else {
                    // The volume that had the name may go on under another one.
                    rules.sees(last) || self.repository.list(*id).await?.backups.iter().any(is_seen)
                };
                if has_lapsed {
                    lapsed.insert(volume.name.clone());
                }
            }
        }
        Ok(lapsed)
    }

    /// Records the volumes that are not among `all`. Writes nothing if that is known already.
    /// Returns their directories, and the names and settings of their last manifests.
    ///
    /// # Errors
    /// The store fails.
    pub async fn record(self, all: &[LiveVolume]) -> Result<Vec<(VolumeId, String, Settings)>> {
        let Self { repository, cluster, last_manifests, kept } = self;
        let (series, previous) = repository.records(cluster).await?;
        // A restore can move a volume from its own directory into an older one.
        let mut latest = BTreeMap::new();
        for last in last_manifests.values() {
            let Some(origin) = last.origin() else { continue };
            let sequence = latest.entry(origin).or_insert(0);
            *sequence = last.sequence.max(*sequence);
        }
        let origins = BTreeSet::from_iter(all.iter().map(|volume| &volume.origin));
        let restored = BTreeSet::from_iter(all.iter().filter_map(|volume| volume.restored_from));
        let mut deleted = BTreeMap::new();
        for (id, last) in &last_manifests {
            let is_owned = match last.origin() {
                Some(origin) => latest[origin] == last.sequence && origins.contains(origin),
                None => all.iter().any(|volume| volume.may_have_made(last)),
            };
            if !is_owned && !restored.contains(id) {
                // One job may have deleted the last manifest. The time of the others runs on.
                let known = previous.deleted.get(id).filter(|it| it.sequence >= last.sequence);
                // This machine's clock may be behind, but the volume existed at its last snapshot.
                let now = Timestamp::now().max(last.snapshot.created);
                let since = known.map_or(now, |known| known.since);
                let may_return =
                    kept.iter().any(|it| it.may_have_made(last) || it.restored_from == Some(*id));
                deleted.insert(*id, Deletion { sequence: last.sequence, since, may_return });
            }
        }
        let gone = last_manifests.into_iter().filter(|(id, _)| deleted.contains_key(id));
        let names = gone.map(|(id, last)| (id, last.volume, last.settings)).collect();
        if deleted == previous.deleted {
            return Ok(names);
        }
        series.replace(&Record { version: VERSION, deleted }).await?;
        Ok(names)
    }
}

impl<'a> Deletions<'a> {
    /// Makes no request.
    #[must_use]
    pub fn new(repository: &'a Repository) -> Self {
        Self { repository, records: BTreeMap::new() }
    }

    /// When a run first missed the volume whose newest backup is `newest`.
    ///
    /// # Errors
    /// The store fails.
    pub async fn since(&mut self, newest: &Backup) -> Result<Option<Timestamp>> {
        Ok(self.find(newest).await?.map(|it| it.since))
    }

    /// Like [`Self::since`], but only if a run has seen that no undelete is possible any more.
    pub(crate) async fn final_since(&mut self, newest: &Backup) -> Result<Option<Timestamp>> {
        Ok(self.find(newest).await?.filter(|it| !it.may_return).map(|it| it.since))
    }

    async fn find(&mut self, newest: &Backup) -> Result<Option<Deletion>> {
        let cluster = &newest.snapshot.cluster;
        if !self.records.contains_key(cluster) {
            self.records.insert(cluster.clone(), self.repository.records(cluster).await?.1);
        }
        let deletion = self.records[cluster].deleted.get(&self.repository.directory_of(newest));
        Ok(deletion.filter(|it| it.sequence >= newest.sequence).copied())
    }
}
