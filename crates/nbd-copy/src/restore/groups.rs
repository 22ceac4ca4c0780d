//! Warns if a restore tears apart volumes that were backed up together.

use std::collections::BTreeMap;

use nbd_backup::{Group, VolumeId};

use super::saved::{Image, SavedVolume};
use super::volume::Step;
use crate::{Progress, human};

/// Volumes that no group ties together cause no warning.
pub(super) fn warn_of_mix(volumes: &[SavedVolume], progress: &Progress) {
    let (mut chosen, mut groups) = (BTreeMap::new(), BTreeMap::new());
    for SavedVolume { name, image, .. } in volumes {
        let Image::Backup(image) = image else { continue };
        chosen.insert(image.repository.directory_of(&image.backup), (name, image.backup.id));
        if let Some(group) = &image.backup.group {
            groups.entry(&group.id).or_insert((name, group));
        }
    }
    for (name, group) in groups.into_values() {
        let (name, id, time) = (human::name(name), human::name(&group.id), group.time);
        let (mut others, mut absent) = (Vec::new(), 0);
        for (directory, wanted) in &group.backups {
            match chosen.get(directory) {
                Some((other, backup)) if backup != wanted => others.push(human::name(other)),
                Some(_) => {}
                None => absent += 1,
            }
        }
        if !others.is_empty() {
            progress.warn(&format!(
                "warning: this restore mixes groups: {name} is from the group {id} of {time:.3}, \
                 unlike {}; find a complete group with `nbdctl repo list`, and give its time \
                 to --at",
                others.join(", ")
            ));
        }
        if absent > 0 {
            let absent = human::counted(absent, "volume");
            progress.warn(&format!(
                "note: {name} is from the group {id} of {time:.3}; this restore lacks \
                 {absent} of it"
            ));
        }
    }
}

/// Warns of each volume that `--skip-existing` keeps while others of its group are restored.
pub(super) fn warn_of_skipped(steps: &[(SavedVolume, Step)], progress: &Progress) {
    let (mut skipped, mut groups) = (Vec::new(), BTreeMap::<VolumeId, &Group>::new());
    for (SavedVolume { name, image, .. }, step) in steps {
        let Image::Backup(image) = image else { continue };
        if matches!(step, Step::Keep(_)) {
            skipped.push((name, image.repository.directory_of(&image.backup)));
        } else if let Some(group) = &image.backup.group {
            groups.extend(group.backups.keys().map(|directory| (*directory, group)));
        }
    }
    for (name, directory) in skipped {
        let Some(group) = groups.get(&directory) else { continue };
        let (name, id, time) = (human::name(name), human::name(&group.id), group.time);
        progress.warn(&format!(
            "warning: {name} keeps its present content, unlike other volumes of the group {id}; \
             if they must match, restore it with --overwrite --at {time:.3}"
        ));
    }
}
