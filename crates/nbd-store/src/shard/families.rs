//! Families: a volume with its snapshots and all their clones. They share chunks, so a family lives
//! in one shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_model::{HashRange, VolumeId, name_hash};
use nbd_planted::{Fault, is_planted};

use super::state::Metadata;

/// The members of one family.
#[derive(Debug)]
pub(crate) struct Family {
    /// The name of the oldest volume.
    pub(crate) name: Arc<str>,
    pub(crate) volumes: Vec<VolumeId>,
    /// The ids of all volumes, names, snapshots and branches, also of deleted volumes they name.
    pub(crate) ids: Vec<VolumeId>,
}

/// A copy of what connects the volumes of a shard, so that the search needs no lock.
pub(crate) struct Kinship {
    /// Oldest first.
    volumes: Vec<(VolumeId, Arc<str>)>,
    links: Vec<(VolumeId, VolumeId)>,
}

impl Family {
    /// The hash that decides on which side of a split the family is: that of its name. A clone can
    /// have a name outside `range`, which is spread over the range.
    pub(crate) fn hash_in(&self, range: HashRange) -> u64 {
        let hash = name_hash(self.name.as_bytes());
        if (range.first..=range.last).contains(&hash) {
            return hash;
        }
        range.first + hash % (range.last - range.first + 1)
    }
}

impl Metadata {
    pub(crate) fn kinship(&self) -> Kinship {
        let (mut volumes, mut links) = (Vec::new(), Vec::new());
        for volume in self.volumes.iter() {
            volumes.push((volume.id, Arc::clone(&volume.name)));
            let parent = volume.parent.filter(|_| !is_planted(Fault::FamilySplit));
            let wanted = volume.wanted.as_ref().map(|(_, name_id)| *name_id);
            let others = parent.into_iter().chain(wanted).chain([volume.branch, volume.name_id]);
            links.extend(others.map(|id| (volume.id, id)));
        }
        for snapshot in self.snapshots.records().map(|record| &record.info) {
            let others = snapshot.parent.into_iter().chain([snapshot.volume, snapshot.branch]);
            links.extend(others.map(|id| (snapshot.id, id)));
        }
        Kinship { volumes, links }
    }
}

impl Kinship {
    /// All families that have a volume.
    pub(crate) fn families(self) -> Vec<Family> {
        let mut neighbours = BTreeMap::<_, Vec<_>>::new();
        for (a, b) in self.links.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]) {
            neighbours.entry(a).or_default().push(b);
        }
        let is_volume = |id: &VolumeId| self.volumes.binary_search_by_key(id, |it| it.0).is_ok();
        let mut families = Vec::new();
        for (oldest, name) in &self.volumes {
            let (mut ids, mut open) = (Vec::new(), vec![*oldest]);
            while let Some(id) = open.pop() {
                if let Some(others) = neighbours.remove(&id) {
                    ids.push(id);
                    open.extend(others);
                }
            }
            if !ids.is_empty() {
                let volumes = ids.iter().copied().filter(is_volume).collect();
                families.push(Family { name: Arc::clone(name), volumes, ids });
            }
        }
        families
    }
}
