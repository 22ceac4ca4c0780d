//! Which disk each `--data-dir` means. A directory with data tells that itself.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use nbd_model::cluster_map::DiskName;

use super::hung_disk::{self, unless_hung};
use super::layout;
use super::machine::Machine;
use super::node::{identity_in, newest_map};
use super::progress::{Progress, Stage};
use crate::commands::up::print_err;
use crate::failure::{CONFLICT, Failure};

/// Makes the paths absolute. Fails if two of them overlap.
pub(super) fn parse(given: &[PathBuf]) -> Result<Vec<PathBuf>, Failure> {
    let mut dirs = Vec::<PathBuf>::new();
    for dir in given {
        let dir = layout::plain_path(dir)?;
        dirs.iter().try_for_each(|other| check_apart(other, &dir))?;
        dirs.push(dir);
    }
    Ok(dirs)
}

/// Fails if the directories are the same, or one is inside the other.
pub(super) fn check_apart(one: &Path, other: &Path) -> Result<(), Failure> {
    let [first, second] = [one, other].map(without_links);
    if !first.starts_with(&second) && !second.starts_with(&first) {
        return Ok(());
    }
    let message = format!("the directories {} and {} overlap", one.display(), other.display());
    Err(Failure::usage(message).hint("give each disk a directory of its own"))
}

/// Fails if two directories have data of the same disk. One of them is then an old copy.
pub(super) fn check_distinct(dirs: &[PathBuf], machine: &str) -> Result<(), Failure> {
    let mut seen = BTreeMap::new();
    for (number, dir) in dirs.iter().filter_map(|dir| Some((number_in(dir, machine)?, dir))) {
        if let Some(other) = seen.insert(number, dir) {
            let (node, one, two) =
                (DiskName { number, machine }.node(), other.display(), dir.display());
            return Err(Failure::new(
                CONFLICT,
                format!("both {one} and {two} have data of {node}"),
            )
            .hint("leave the old copy out"));
        }
    }
    Ok(())
}

/// Leaves out the disks that the cluster has removed, if another disk has data.
pub(super) fn drop_removed(dirs: &mut Vec<PathBuf>) {
    let map = newest_map(&*dirs).unwrap_or_default();
    let is_removed = |dir: &PathBuf| {
        identity_in(dir).map(|own| map.removed.iter().any(|it| it.1 == own.directory))
    };
    if dirs.iter().any(|dir| is_removed(dir) == Some(false)) {
        for dir in dirs.extract_if(.., |dir| is_removed(dir) == Some(true)) {
            print_err(&format!(
                "warning: ignoring {}, because its disk was removed",
                dir.display()
            ));
        }
    }
}

/// The number of the disk of `machine` whose data is in `dir`.
pub(super) fn number_in(dir: &Path, machine: &str) -> Option<u8> {
    Some(DiskName::of_node(identity_in(dir)?.node.as_str(), machine)?.number)
}

/// Gives the disks of `machine` their directories. Returns the others, which are new disks.
pub(super) fn assign(
    dirs: &[PathBuf],
    machine: &mut Machine,
    progress: Option<&Progress>,
) -> Result<Vec<PathBuf>, Failure> {
    let is_set_up = progress.is_some_and(|progress| progress.stage >= Stage::Configured);
    let (mut new, mut has_first) = (Vec::new(), false);
    for dir in dirs {
        let known = machine.nodes().into_iter().find(|node| node.data_dir == *dir);
        let is_known = |number: &u8| machine.nodes().iter().any(|node| node.number == *number);
        let is_former = progress.is_some_and(|progress| progress.former_dirs.contains(dir));
        let stored = number_in(dir, &machine.name);
        let stored = stored.filter(|number| is_known(number) || !(is_set_up || is_former));
        if let Some(number) = known.map(|node| node.number).or(stored) {
            has_first |= number == 1;
            machine.set_disk(number, dir);
        } else if let Some(why) = progress.and_then(|it| why_outdated(dir, machine, it)) {
            print_err(&format!("warning: ignoring {}, because {why}", dir.display()));
        } else {
            // It may have the data of any disk.
            hung_disk::check(dir)?;
            new.push(dir.clone());
        }
    }
    // One directory on a machine with one disk is a move, and not a second disk.
    let is_move = dirs.len() == 1 && machine.disks.is_empty();
    // A join with a new token starts the setup again, but the machine keeps its disks.
    let is_new = !is_set_up && progress.is_none_or(|_| machine.disks.is_empty());
    if !has_first && !new.is_empty() && (is_new || is_move) {
        machine.set_disk(1, &new.remove(0));
    } else if !has_first && progress.is_none() && !machine.disks.is_empty() {
        hung_disk::check(&machine.data_dir)?;
        machine.lacks_first_disk = identity_in(&machine.data_dir).is_none();
    }
    Ok(new)
}

/// A script may repeat the flags of the first day, long after the disks have changed.
fn why_outdated(dir: &PathBuf, machine: &Machine, progress: &Progress) -> Option<String> {
    if progress.former_dirs.contains(dir) {
        return Some("its disk has moved or was removed; `nbdctl disk add` uses it again".into());
    }
    let has_moved = progress.first_data_dir.as_ref() == Some(dir)
        && identity_in(dir).is_none()
        && machine.nodes().iter().any(|node| node.identity().is_some());
    has_moved.then(|| format!("the data has moved to {}", machine.data_dir.display()))
}

/// The path with its links resolved, as far as it exists.
fn without_links(path: &Path) -> PathBuf {
    let resolved = |at: &Path| Some(fs::canonicalize(at).ok()?.join(path.strip_prefix(at).ok()?));
    unless_hung(path)
        .and_then(|it| it.ancestors().find_map(resolved))
        .unwrap_or_else(|| path.to_owned())
}
