//! Keeps volumes together that were backed up together, and warns if a restore tears them apart.

use std::collections::BTreeMap;

use nbd_backup::{Backup, Group, Repository, VolumeId};

use super::Options;
use super::saved::{Image, SavedVolume};
use super::volume::Step;
use crate::{Failure, Progress, human};

/// Replaces the newest `backups` by those of an earlier group, where a run has not finished.
pub(super) async fn align(
    options: &Options,
    repository: &Repository,
    backups: &mut [Backup],
    progress: &Progress,
) -> Result<(), Failure> {
    let groups = backups.iter().filter_map(|it| it.group.clone());
    for group in BTreeMap::from_iter(groups.map(|it| ((it.time, it.id.clone()), it))).values() {
        let wanted = |backup: &Backup| group.backups.get(&repository.directory_of(backup));
        // A later backup has data that no group has, so only the user may leave it out.
        let is_member = |it: &Backup| wanted(it).is_some() && it.time() <= group.time;
        let members = Vec::from_iter(backups.iter_mut().filter(|it| is_member(it)));
        if members.iter().all(|it| wanted(it) == Some(&it.id)) {
            continue;
        }
        let directories = Vec::from_iter(members.iter().map(|it| repository.directory_of(it)));
        let whole = repository.newest_group_of(&directories).await?;
        let whole = whole.filter(|all| all.iter().all(|it| options.selects(&it.settings.labels)));
        for (chosen, earlier) in members.into_iter().zip(whole.unwrap_or_default()) {
            if chosen.id != earlier.id {
                let (name, id, time) = (human::name(&chosen.volume), chosen.id, chosen.time());
                progress.warn(&format!(
                    "warning: leaving out the newer backup {id} of {name} from {time:.3}, because \
                     the others of its group are missing; taking the group of {:.3}",
                    earlier.time()
                ));
                *chosen = earlier;
            }
        }
    }
    Ok(())
}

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
