//! The volumes of a shard, indexed by id, name and idempotency key.
//!
//! The table is changed in place and never copied. A checkpoint takes only the changed rows.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use nbd_access::rule_labels;
use nbd_model::label_names::{LAST_COPY_PREFIX, MAX_AGE_SUFFIX};
use nbd_model::quota::{Amount, projects_of};
use nbd_model::{Schedule, VolumeId, VolumeInfo};

use super::paired_with;

/// The new state of each changed volume, or `None` if the volume was deleted.
pub(crate) type VolumeChanges = BTreeMap<VolumeId, Option<VolumeInfo>>;

/// The volume table. A deleted volume that is kept stays in `by_id`, so its chunks stay too.
#[derive(Debug, Default)]
pub(crate) struct Volumes {
    by_id: BTreeMap<VolumeId, VolumeInfo>,
    by_name: BTreeMap<Arc<str>, VolumeId>,
    /// The names for which renames and undeletes wait.
    by_wanted: BTreeMap<Arc<str>, VolumeId>,
    /// The deleted volumes, after the time until which they are kept.
    deleted: BTreeSet<(u64, VolumeId)>,
    /// Only the volumes that were created with an idempotency key.
    by_key: HashMap<u128, VolumeId>,
    /// The volumes whose right to write is held.
    held: BTreeSet<VolumeId>,
    /// Only the volumes that have a schedule. That of an unfinished volume is paused.
    schedules: BTreeMap<VolumeId, Schedule>,
    /// The volumes that have or need a backup or a standby copy.
    copied: BTreeSet<VolumeId>,
    /// The standbys and the unfinished volumes.
    filled: BTreeSet<VolumeId>,
    origins: Origins,
    /// The total size of all volumes.
    provisioned_bytes: u64,
    /// What counts towards the quota of each project that has a volume.
    projects: BTreeMap<String, Amount>,
    /// The number of volumes with `@` in their names.
    at_names: usize,
    /// The number of access rules of all volumes.
    rules: usize,
    /// The volumes that changed since the last freeze.
    changed: BTreeSet<VolumeId>,
}

/// Indexes of the volumes whose branch began with a parent.
#[derive(Debug, Default)]
struct Origins {
    by_branch: BTreeMap<VolumeId, VolumeId>,
    /// The volumes that have a parent, after that parent.
    children: BTreeSet<(VolumeId, VolumeId)>,
    flattening: BTreeSet<VolumeId>,
}

impl Origins {
    fn insert(&mut self, info: &VolumeInfo) {
        self.by_branch.extend(info.has_inherited.then_some((info.branch, info.id)));
        self.children.extend(info.parent.map(|parent| (parent, info.id)));
        self.flattening.extend(info.flatten_next.map(|_| info.id));
    }

    fn remove(&mut self, info: &VolumeInfo) {
        self.by_branch.remove(&info.branch);
        info.parent.inspect(|parent| _ = self.children.remove(&(*parent, info.id)));
        self.flattening.remove(&info.id);
    }
}

fn is_copied(info: &VolumeInfo) -> bool {
    info.fill.as_ref().is_some_and(|fill| fill.is_standby())
        || info
            .labels
            .keys()
            .any(|name| name.starts_with(LAST_COPY_PREFIX) || name.ends_with(MAX_AGE_SUFFIX))
}

impl Volumes {
    /// The volume that uses `branch`, if that branch began with a parent.
    pub(crate) fn by_branch(&self, branch: VolumeId) -> Option<&VolumeInfo> {
        self.get(*self.origins.by_branch.get(&branch)?)
    }

    /// Whether a volume uses `branch`.
    pub(crate) fn has_branch(&self, branch: VolumeId) -> bool {
        self.by_branch(branch).or_else(|| self.get(branch)).is_some_and(|it| it.branch == branch)
    }

    /// The volumes whose parent is `parent`.
    pub(crate) fn children(&self, parent: VolumeId) -> impl Iterator<Item = VolumeId> {
        paired_with(&self.origins.children, parent)
    }

    /// The volumes that were ever rolled back.
    pub(crate) fn rolled_back(&self) -> impl Iterator<Item = &VolumeInfo> {
        let changed = self.origins.by_branch.iter().filter(|(branch, id)| branch != id);
        changed.filter_map(|(_, id)| self.get(*id))
    }

    /// The volumes whose flatten is running.
    pub(crate) fn flattening(&self) -> impl Iterator<Item = &VolumeInfo> {
        self.origins.flattening.iter().filter_map(|id| self.get(*id))
    }

    pub(crate) fn get(&self, id: VolumeId) -> Option<&VolumeInfo> {
        self.by_id.get(&id)
    }

    pub(crate) fn by_name(&self, name: &str) -> Option<&VolumeInfo> {
        self.get(*self.by_name.get(name)?)
    }

    /// The volume that waits for this name.
    pub(crate) fn by_wanted(&self, name: &str) -> Option<&VolumeInfo> {
        self.get(*self.by_wanted.get(name)?)
    }

    /// The deleted volumes that are kept, in the order in which their time ends.
    pub(crate) fn deleted(&self) -> impl ExactSizeIterator<Item = &VolumeInfo> {
        self.deleted.iter().map(|(_, id)| &self.by_id[id])
    }

    /// Whether a volume was created with this key.
    pub(crate) fn has_key(&self, key: u128) -> bool {
        self.by_key.contains_key(&key)
    }

    /// Includes the deleted volumes that are kept.
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// The total size of all volumes.
    pub(crate) const fn provisioned_bytes(&self) -> u64 {
        self.provisioned_bytes
    }

    /// What counts towards the quota of `project`.
    pub(crate) fn amount_of(&self, project: &str) -> Amount {
        self.projects.get(project).copied().unwrap_or_default()
    }

    /// Whether a volume has `@` in its name.
    pub(crate) const fn has_at_names(&self) -> bool {
        self.at_names > 0
    }

    pub(crate) const fn has_rules(&self) -> bool {
        self.rules > 0
    }

    /// All volumes, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &VolumeInfo> {
        self.by_id.values()
    }

    /// The volumes whose right to write is held.
    pub(crate) fn held(&self) -> impl Iterator<Item = &VolumeInfo> {
        self.held.iter().filter_map(|id| self.get(*id))
    }

    /// The volumes that have or need a backup or a standby copy.
    pub(crate) const fn copied(&self) -> &BTreeSet<VolumeId> {
        &self.copied
    }

    /// The standbys and the unfinished volumes.
    pub(crate) fn filled(&self) -> impl Iterator<Item = &VolumeInfo> {
        self.filled.iter().filter_map(|id| self.get(*id))
    }

    /// The schedules of the volumes created after `after`, oldest first.
    pub(crate) fn schedules_after(
        &self,
        after: VolumeId,
    ) -> impl Iterator<Item = (VolumeId, Schedule)> {
        let found = self.schedules.range((Bound::Excluded(after), Bound::Unbounded));
        found.map(|(id, schedule)| (*id, *schedule))
    }

    /// The volumes created after `after`, oldest first.
    pub(crate) fn created_after(&self, after: VolumeId) -> impl Iterator<Item = &VolumeInfo> {
        self.by_id.range(after.next()..).map(|(_, info)| info)
    }

    /// The volumes with names in the range, ordered by name.
    pub(crate) fn named(
        &self,
        names: (Bound<&str>, Bound<&str>),
    ) -> impl DoubleEndedIterator<Item = &VolumeInfo> {
        self.by_name.range::<str, _>(names).filter_map(|(_, id)| self.get(*id))
    }

    /// Adds a checkpointed volume. Returns `false` if its id, a name or its key is a duplicate.
    #[must_use]
    pub(crate) fn load(&mut self, info: VolumeInfo) -> bool {
        let name = (!info.is_deleted()).then_some(&info.name);
        let mut names = name.into_iter().chain(info.wanted.as_ref().map(|(name, _)| name));
        let is_known = self.by_id.contains_key(&info.id)
            || names
                .any(|name| self.by_name.contains_key(name) || self.by_wanted.contains_key(name))
            || self.has_key(info.key);
        if is_known {
            return false;
        }
        if info.is_deleted() {
            self.deleted.insert((info.kept_until_ms, info.id));
        } else {
            self.provisioned_bytes += info.size;
            self.rules += rule_labels(&info.labels).count();
            self.by_name.insert(Arc::clone(&info.name), info.id);
            self.at_names += usize::from(info.name.contains('@'));
            self.copied.extend(is_copied(&info).then_some(info.id));
            self.filled.extend(info.fill.is_some().then_some(info.id));
            let is_scheduled = !info.schedule.is_none() && !info.is_unfinished();
            self.schedules.extend(is_scheduled.then_some((info.id, info.schedule)));
        }
        self.by_wanted.extend(info.wanted.clone().map(|(name, _)| (name, info.id)));
        self.by_key.extend((info.key != 0).then_some((info.key, info.id)));
        self.held.extend(info.writers().any(|it| it.is_held).then_some(info.id));
        for project in projects_of(&info) {
            let amount = self.amount_of(project) + Amount::volume(info.size);
            self.projects.insert(project.to_owned(), amount);
        }
        self.origins.insert(&info);
        self.by_id.insert(info.id, info);
        true
    }

    /// Adds a new volume.
    pub(crate) fn insert(&mut self, info: VolumeInfo) {
        self.changed.insert(info.id);
        assert!(self.load(info), "names, keys and ids of volumes are unique");
    }

    /// Changes a volume and returns its new state. `change` must keep the id, and take no name or
    /// key of another volume.
    pub(crate) fn change(
        &mut self,
        id: VolumeId,
        change: impl FnOnce(&mut VolumeInfo),
    ) -> Option<VolumeInfo> {
        let mut info = self.remove(id)?;
        change(&mut info);
        self.insert(info.clone());
        Some(info)
    }

    pub(crate) fn remove(&mut self, id: VolumeId) -> Option<VolumeInfo> {
        let info = self.by_id.remove(&id)?;
        if !self.deleted.remove(&(info.kept_until_ms, id)) {
            self.provisioned_bytes -= info.size;
            self.rules -= rule_labels(&info.labels).count();
            self.by_name.remove(&info.name);
            self.at_names -= usize::from(info.name.contains('@'));
            self.copied.remove(&id);
            self.filled.remove(&id);
            self.schedules.remove(&id);
        }
        info.wanted.as_ref().inspect(|(name, _)| _ = self.by_wanted.remove(name));
        self.by_key.remove(&info.key);
        self.held.remove(&id);
        for project in projects_of(&info) {
            match self.projects.get_mut(project) {
                Some(amount) if amount.volumes > 1 => {
                    amount.bytes -= info.size;
                    amount.volumes -= 1;
                }
                _ => _ = self.projects.remove(project),
            }
        }
        self.origins.remove(&info);
        self.changed.insert(id);
        Some(info)
    }

    /// Returns the changes since the last call.
    pub(crate) fn take_changes(&mut self) -> VolumeChanges {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|id| (id, self.get(id).cloned())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(id: u64, name: &str, key: u128) -> VolumeInfo {
        VolumeInfo { key, ..VolumeInfo::new(VolumeId(id), name, 4096 * id, "") }
    }

    #[test]
    fn indexes_and_total_size_stay_consistent() {
        let mut volumes = Volumes::default();
        volumes.insert(volume(1, "a", 7));
        volumes.insert(volume(2, "b", 0));
        assert!(!volumes.load(volume(3, "a", 0)), "a name twice");
        assert!(!volumes.load(volume(3, "c", 7)), "a key twice");
        assert_eq!((volumes.len(), volumes.provisioned_bytes()), (2, 3 * 4096));
        volumes.change(VolumeId(2), |info| info.size = 4096).unwrap();
        assert_eq!(volumes.provisioned_bytes(), 2 * 4096);
        assert_eq!(volumes.remove(VolumeId(1)), Some(volume(1, "a", 7)));
        assert!(volumes.by_name("a").is_none() && !volumes.has_key(7));
        assert_eq!((volumes.len(), volumes.provisioned_bytes()), (1, 4096));
        volumes.insert(volume(4, "a", 7));
        assert_eq!(volumes.by_name("a").unwrap().id, VolumeId(4));
    }

    #[test]
    fn a_change_is_reported_once() {
        let mut volumes = Volumes::default();
        assert!(volumes.load(volume(1, "a", 0)));
        assert!(volumes.take_changes().is_empty());
        volumes.insert(volume(2, "b", 0));
        volumes.remove(VolumeId(1));
        let changes = volumes.take_changes();
        assert_eq!(changes[&VolumeId(1)], None);
        assert_eq!(changes[&VolumeId(2)], Some(volume(2, "b", 0)));
        assert!(volumes.take_changes().is_empty());
    }
}
