//! Ties together the backups of several volumes that show one instant.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{Backup, Id, PruneOptions, Repository, Result, VolumeId};

/// What each manifest of a group records. The group is complete while all its backups exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The ID of the cluster's snapshot group.
    pub id: String,
    /// The earliest time of the snapshots, which the clocks of different nodes have dated.
    pub time: Timestamp,
    /// The ID of the backup in each volume's directory.
    pub backups: BTreeMap<VolumeId, Id>,
}

impl Backup {
    /// The time by which rules and searches choose the backup. It is the same in a whole group.
    #[must_use]
    pub fn time(&self) -> Timestamp {
        self.group.as_ref().map_or(self.snapshot.created, |group| group.time)
    }

    /// The names of the labels by which a job has selected the volume for its group.
    #[must_use]
    pub fn group_labels(&self) -> Vec<&str> {
        let job = self.job.as_ref().filter(|_| self.group.is_some());
        let labels = job.and_then(|job| job.settings.get("labels")?.as_object());
        labels.into_iter().flat_map(|labels| labels.keys().map(String::as_str)).collect()
    }

    /// The directories of the volumes in its group.
    fn members(&self) -> BTreeSet<VolumeId> {
        self.group.iter().flat_map(|group| group.backups.keys()).copied().collect()
    }
}

/// Which backups of one volume belong to which kind of group.
#[derive(Default)]
pub(crate) struct GroupStates {
    pub(crate) complete: BTreeSet<Id>,
    /// A backup of the group is marked to be kept.
    pub(crate) marked: BTreeSet<Id>,
}

impl GroupStates {
    /// The backups of complete groups that no rule keeps. A group competes only with those that
    /// have all its volumes, because no other one can replace it in a restore.
    pub(crate) fn expired(&self, backups: &[Backup], options: &PruneOptions) -> BTreeSet<Id> {
        let mut by_members = BTreeMap::<BTreeSet<VolumeId>, BTreeSet<Id>>::new();
        for backup in backups.iter().filter(|it| self.complete.contains(&it.id)) {
            by_members.entry(backup.members()).or_default().insert(backup.id);
        }
        let mut expired = BTreeSet::<Id>::new();
        for (members, own) in &by_members {
            let covering = by_members.iter().filter(|(others, _)| others.is_superset(members));
            let rivals: BTreeSet<Id> = covering.flat_map(|(_, ids)| ids).copied().collect();
            expired
                .extend(options.expired(backups, |it| rivals.contains(&it.id)).intersection(own));
        }
        expired
    }
}

impl Repository {
    /// Whether the backup `id` belongs to a group that lacks another backup.
    ///
    /// # Errors
    /// The store fails.
    pub async fn is_group_incomplete(&self, volume: VolumeId, id: Id) -> Result<bool> {
        let Some(backup) = self.find_id(volume, id).await? else { return Ok(false) };
        Ok(backup.group.is_some() && self.group_states(&[backup]).await?.complete.is_empty())
    }

    /// The backups of `members` in the newest group that has one of each.
    ///
    /// # Errors
    /// The store fails.
    pub async fn newest_group_of(&self, members: &[VolumeId]) -> Result<Option<Vec<Backup>>> {
        let Some(first) = members.first() else { return Ok(None) };
        let backups = self.list(*first).await?.backups;
        'groups: for group in backups.iter().rev().filter_map(|it| it.group.as_ref()) {
            let mut found = Vec::new();
            for member in members {
                let Some(id) = group.backups.get(member) else { continue 'groups };
                let Some(backup) = self.find_id(*member, *id).await? else { continue 'groups };
                found.push(backup);
            }
            return Ok(Some(found));
        }
        Ok(None)
    }

    /// Whether each backup in the group of `backup` has its manifest, its indexes and its packs.
    pub(crate) async fn is_group_sound(&self, backup: &Backup) -> Result<bool> {
        let Some(group) = &backup.group else { return Ok(true) };
        for (directory, id) in &group.backups {
            let Some(member) = self.find_id(*directory, *id).await? else { return Ok(false) };
            if !self.volume(*directory).find_broken(&[member]).await?.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Lists each directory of the groups once, and reads no manifest.
    pub(crate) async fn group_states(&self, backups: &[Backup]) -> Result<GroupStates> {
        let (mut states, mut listings) = (GroupStates::default(), BTreeMap::new());
        for backup in backups {
            let Some(group) = &backup.group else { continue };
            states.complete.insert(backup.id);
            for (directory, id) in &group.backups {
                let (existing, marked) = match listings.entry(*directory) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => {
                        let (names, marked) = self.volume(*directory).list_backups().await?;
                        let ids = names.iter().filter(|name| !name.partial).map(|name| name.id);
                        entry.insert((BTreeSet::from_iter(ids), marked))
                    }
                };
                if !existing.contains(id) {
                    states.complete.remove(&backup.id);
                } else if marked.contains(id) {
                    states.marked.insert(backup.id);
                }
            }
        }
        Ok(states)
    }
}
