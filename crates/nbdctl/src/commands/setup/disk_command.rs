//! The parts of `nbdctl disk` that change this machine.

use std::path::{Path, PathBuf};

use super::layout::Layout;
use super::machine::Machine;
use super::progress::{Progress, Stage};
use super::{data_dirs, disk_warnings, disks, own_cluster, services, summary};
use crate::api::Settings;
use crate::commands::up::print_out;
use crate::failure::{CONFLICT, Failure};

/// `nbdctl disk add`. `dir` is the value of `--dir`.
pub(crate) fn add(given: &[PathBuf], dir: Option<&Path>) -> Result<(), Failure> {
    let dirs = data_dirs::parse(given)?;
    let layout = Layout::of_machine(dir)?;
    let mut progress = Progress::load(&layout)?.ok_or_else(no_machine)?;
    let _lock = Progress::lock(&layout, Some(&progress))?;
    machine_of(&progress)?;
    disks::forget_removed(&layout, &mut progress)?;
    let machine = machine_of(&progress)?;
    let nodes = disks::plan(&layout, machine, progress.cluster_id.as_deref(), &dirs)?;
    disks::check_level(&layout)?;
    for node in &nodes {
        disks::add(&layout, &mut progress, node)?;
        if layout.uses_systemd() {
            services::wait_for_node(node)?;
        }
        print_out(&summary::of_disk(&layout, node));
    }
    disk_warnings::print(&layout, machine_of(&progress)?);
    Ok(())
}

/// Stops `node` for good, if it is a disk of the machine whose root has these `settings`. The
/// cluster must have removed it. Returns its data directory.
pub(crate) fn forget(settings: &Settings, node: &str) -> Result<Option<PathBuf>, Failure> {
    let is_own =
        |it: &Layout| it.nbdctl_file() == settings.config && own_cluster(settings).is_some();
    let Some(layout) = Layout::of_machine(None).ok().filter(is_own) else { return Ok(None) };
    // Several removals can end at the same time.
    let _lock = layout.wait_for_lock()?;
    let Some(mut progress) = Progress::load(&layout)? else { return Ok(None) };
    let machine = machine_of(&progress)?;
    let found = machine.all_nodes().into_iter().find(|it| it.name == node);
    // `nbdctl leave` deals with the last one.
    let Some(node) = found.filter(|it| machine.nodes() != [it.clone()]) else { return Ok(None) };
    // The control API may have an old map.
    let (map, name) = (machine.stored_map().unwrap_or_default(), node.id()?);
    if map.nodes.get(&name).is_some_and(|entry| !entry.is_leaving) {
        return Ok(None);
    }
    disks::forget(&layout, &mut progress, &node)?;
    Ok(Some(node.data_dir))
}

fn machine_of(progress: &Progress) -> Result<&Machine, Failure> {
    let machine = progress.machine.as_ref().ok_or_else(no_machine)?;
    if progress.stage < Stage::Configured || progress.former.is_some() {
        return Err(Failure::new(CONFLICT, "the setup of this machine is not complete")
            .hint("repeat `nbdctl init` or `nbdctl join`, and then this command"));
    }
    Ok(machine)
}

fn no_machine() -> Failure {
    Failure::new(CONFLICT, "no machine is set up here")
        .hint("run the command on a machine of `nbdctl init` or `nbdctl join`, with its --dir")
}
