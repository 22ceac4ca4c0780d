//! Checks a new `--data-dir`. A node that starts from an old copy has lost writes and votes.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nbd_replica::LEFT_FILE;
use nbd_store::identity::HARMLESS_FILES;

use super::hung_disk::{self, unless_hung};
use super::layout::Layout;
use super::machine::Machine;
use super::node::Node;
use super::progress::Progress;
use super::{files, systemd};
use crate::commands::up::print_err;
use crate::failure::{CONFLICT, Failure};

/// It can hold terabytes, and each change of it also changes the log or the metadata.
const DATA_FILE: &str = "data";

/// Fails if the node has left the data directory of `node` for another one.
pub(super) fn check_not_left(node: &Node) -> Result<(), Failure> {
    let mark = node.data_dir.join(LEFT_FILE);
    // A failed disk must stop only its own node.
    let text = unless_hung(&node.data_dir).and_then(|_| files::read(&mark).ok()?);
    let Some(text) = text else { return Ok(()) };
    let problem = format!("{} is an old copy. {}", node.data_dir.display(), text.trim());
    Err(Failure::new(CONFLICT, problem)
        .hint("mount that disk, and name its directory with --data-dir")
        .hint(format!("if it is lost, and no other copy is newer, delete {}", mark.display())))
}

/// Fails unless the directory of `wanted` can take the place of the `present` one.
pub(super) fn check(
    layout: &Layout,
    present: &Node,
    wanted: &Node,
    progress: &Progress,
) -> Result<(), Failure> {
    let (old, new, name) = (present.data_dir.display(), wanted.data_dir.display(), &wanted.name);
    let refuse = |problem: String, hint: String| Err(Failure::new(CONFLICT, problem).hint(hint));
    wanted.check_data(progress.cluster_id.as_deref())?;
    if wanted.identity().is_none() {
        let invite = format!("`nbdctl invite machine {name} --replace`");
        let hint = format!(
            "move the data there first; for a further disk, use `nbdctl disk add`; for an empty \
             disk in place of a lost one, join with {invite}"
        );
        return refuse(format!("{new} has no data of node {name}"), hint);
    }
    // The node may still run there.
    hung_disk::check(&present.data_dir)?;
    if present.identity().is_none() {
        check_not_left(wanted)?;
        let mut former = progress.first_data_dir.iter().chain(&progress.former_dirs);
        if former.all(|dir| *dir != wanted.data_dir) {
            return Ok(());
        }
        // A move by the node's variable leaves no mark.
        let file = layout.env_file(name).display().to_string();
        let hint = format!("mount it; if you have moved the data back, set NBD_DATA_DIR in {file}");
        return refuse(format!("{new} may be an old copy, and the disk of {old} is missing"), hint);
    }
    let unit = systemd::node_unit(present);
    if layout.uses_systemd() && systemd::is_active(&unit)? {
        let hint = format!("run `systemctl stop {unit}`, and copy the directory after that");
        return refuse(format!("the node still runs in {old}"), hint);
    }
    let different = first_difference(&present.data_dir, &wanted.data_dir);
    let Some(path) = different.with_context(|| format!("cannot compare {old} with {new}"))? else {
        return Ok(());
    };
    let hint = format!("the node's data is in {old}: copy it with `cp -a` into an empty directory");
    refuse(format!("{new} is no exact copy of {old}: {} differs", path.display()), hint)
}

/// Each node of `former` that has another directory in `wanted`, before and after.
pub(super) fn moves(former: &Machine, wanted: &Machine) -> Vec<(Node, Node)> {
    let moved = |old: Node| {
        let new = wanted.nodes().into_iter().find(|new| new.number == old.number)?;
        (new.data_dir != old.data_dir).then_some((old, new))
    };
    former.nodes().into_iter().filter_map(moved).collect()
}

/// Call this once the node's settings name the directory of `node`.
pub(super) fn mark_left(former: &Node, node: &Node) -> anyhow::Result<()> {
    if former.identity().is_some() {
        let text = format!("The node has moved to {}.\n", node.data_dir.display());
        // A full or failing disk is a common reason for the move.
        if let Err(error) = files::write(&former.data_dir.join(LEFT_FILE), &text, 0o644) {
            print_err(&format!("warning: {error:#}; empty that old copy, or remove its disk"));
        }
    }
    // A copy of a marked directory has the mark, and so has the same directory under another path.
    files::remove(&node.data_dir.join(LEFT_FILE))
}

/// The first file below `new` that is missing, surplus or not like that below `old`.
fn first_difference(old: &Path, new: &Path) -> io::Result<Option<PathBuf>> {
    let different = Ok(Some(new.to_owned()));
    let (Ok(of_old), Ok(of_new)) = (fs::metadata(old), fs::metadata(new)) else { return different };
    if (of_old.dev(), of_old.ino()) == (of_new.dev(), of_new.ino()) {
        return Ok(None);
    }
    if !of_old.is_dir() || !of_new.is_dir() {
        let is_same = of_old.len() == of_new.len()
            && (old.ends_with(DATA_FILE) || has_same_content(old, new)?);
        return if is_same { Ok(None) } else { different };
    }
    let mut names = [files::names_in(old), files::names_in(new)].concat();
    names.retain(|name| name != LEFT_FILE && !HARMLESS_FILES.contains(&name.as_str()));
    names.sort_unstable();
    names.dedup();
    let mut found = names.iter().map(|name| first_difference(&old.join(name), &new.join(name)));
    found.find_map(Result::transpose).transpose()
}

fn has_same_content(one: &Path, other: &Path) -> io::Result<bool> {
    let open = |path| File::open(path).map(|file| BufReader::with_capacity(1 << 20, file));
    let (mut one, mut other) = (open(one)?, open(other)?);
    loop {
        let (first, second) = (one.fill_buf()?, other.fill_buf()?);
        let length = first.len().min(second.len());
        if length == 0 || first[..length] != second[..length] {
            return Ok(first.is_empty() && second.is_empty());
        }
        one.consume(length);
        other.consume(length);
    }
}
