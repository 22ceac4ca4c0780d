//! Adds disks to this machine, and forgets those that the cluster has removed.
//!
//! `setup.toml` gives a directory its number first, and marks the disk as pending until its node
//! has data and settings. So each step can be repeated after a crash.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nbd_ca::{AccessRecord, Authority};
use nbd_model::FormatLevel;
use nbd_model::cluster_map::{DISKS_MAX, NODES_MAX};

use super::hung_disk::unless_hung;
use super::layout::Layout;
use super::machine::Machine;
use super::node::Node;
use super::progress::Progress;
use super::{data_dirs, first_start, moved_data, settings, systemd};
use crate::api::{ApiFlags, Client, Settings, requests};
use crate::commands::up::print_err;
use crate::data_dir::stored_map;
use crate::failure::{CONFLICT, Failure, UNAVAILABLE};

/// A new cluster takes some seconds to reach its format level.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The nodes that `dirs` become. Changes nothing, and fails unless all of them can be added.
pub(super) fn plan(
    layout: &Layout,
    machine: &Machine,
    cluster_id: Option<&str>,
    dirs: &[PathBuf],
) -> Result<Vec<Node>, Failure> {
    if dirs.is_empty() {
        return Ok(Vec::new());
    }
    let map = machine.stored_map().unwrap_or_default();
    let record = Authority::open(&layout.tls()).and_then(|ca| ca.shared_copy()).ok().flatten();
    let (mut planned, mut nodes) = (machine.clone(), Vec::new());
    for dir in dirs {
        let is_free = |node: &Node| {
            node.id().is_ok_and(|name| !map.nodes.contains_key(&name))
                && record.as_ref().is_none_or(|record| record.is_free_for_disk(&node.name))
        };
        let node = choose(&planned, dir, is_free)?;
        let mut others = planned.all_nodes();
        others.retain(|other| other.number != node.number);
        others.iter().try_for_each(|other| data_dirs::check_apart(&other.data_dir, dir))?;
        node.check_place(layout)?;
        node.check_data(cluster_id)?;
        node.check_not_removed(&map)?;
        moved_data::check_not_left(&node)?;
        node.check_encryption(layout, machine.require_encrypted_disk)?;
        if layout.uses_systemd() && node.identity().is_none() {
            check_mounted(dir, &others)?;
        }
        if !machine.nodes().contains(&node) {
            machine.check_ports_of(&node)?;
        }
        planned.set_disk(node.number, dir);
        nodes.push(node);
    }
    let new = nodes.iter().filter(|it| it.id().is_ok_and(|name| !map.nodes.contains_key(&name)));
    match new.count() {
        0 => {}
        new if map.nodes.len() + new > NODES_MAX => {
            let message = format!("a cluster has at most {NODES_MAX} disks");
            return Err(Failure::new(CONFLICT, message).hint("remove one with `nbdctl disk rm`"));
        }
        _ => {
            let room = record.as_ref().map_or(Ok(()), AccessRecord::check_room_for_disk);
            room.map_err(|error| Failure::new(CONFLICT, error.to_string()))?;
        }
    }
    Ok(nodes)
}

fn choose(machine: &Machine, dir: &Path, is_free: impl Fn(&Node) -> bool) -> Result<Node, Failure> {
    let known = machine.all_nodes();
    if let Some(node) = known.iter().find(|node| node.data_dir == dir) {
        return Ok(node.clone());
    }
    let with_number = |number| known.iter().find(|node| node.number == number);
    if let Some(number) = data_dirs::number_in(dir, &machine.name) {
        return with_number(number).map_or_else(
            || Ok(machine.disk(number, dir)),
            |node| {
                let (name, present, dir) = (&node.name, node.data_dir.display(), dir.display());
                Err(Failure::new(
                    CONFLICT,
                    format!("{dir} has data of {name}, which uses {present}"),
                )
                .hint(format!("if the disk has moved, run `nbdctl join --data-dir {dir}`")))
            },
        );
    }
    let unused = (2..=DISKS_MAX).filter(|number| with_number(*number).is_none());
    unused.map(|number| machine.disk(number, dir)).find(is_free).ok_or_else(|| {
        Failure::new(CONFLICT, format!("a machine has at most {DISKS_MAX} disks"))
            .hint("remove one with `nbdctl disk rm`, or combine disks with LVM")
    })
}

/// Two nodes on one file system would both count its space, and fail together.
fn check_mounted(dir: &Path, others: &[Node]) -> Result<(), Failure> {
    let device = |path: &Path| path.ancestors().find_map(|it| Some(fs::metadata(it).ok()?.dev()));
    let others = others.iter().filter_map(|it| unless_hung(&it.data_dir));
    let mut taken = [Path::new("/")].into_iter().chain(others);
    taken.find(|other| device(other) == device(dir)).map_or(Ok(()), |other| {
        let message = format!("{} is on the file system of {}", dir.display(), other.display());
        Err(Failure::new(CONFLICT, message).hint("mount the disk there, and repeat this command"))
    })
}

/// A control API of an earlier release would revoke the whole machine with its first disk.
pub(super) fn check_level(layout: &Layout) -> Result<(), Failure> {
    let client = Client::new(Settings::load(&ApiFlags::only_file(layout.nbdctl_file()))?);
    let (needed, began) = (FormatLevel::ENDED_BRANCHES, Instant::now());
    let too_low = || {
        Failure::new(CONFLICT, format!("further disks need format level {needed}"))
            .hint("upgrade all machines, run `nbdctl cluster upgrade`, and repeat this command")
    };
    loop {
        let failure = match client.ask(&requests::format_levels()) {
            Ok(levels) if levels.level >= needed.get() => return Ok(()),
            Ok(levels) if levels.shards.iter().any(|shard| shard.level.is_some()) => too_low(),
            Ok(_) => Failure::new(UNAVAILABLE, "no shard has a leader")
                .hint("see `nbdctl health`, and repeat this command"),
            Err(failure) => failure,
        };
        if began.elapsed() >= LEVEL_TIMEOUT {
            return Err(failure);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Gives a node of [`plan`] its certificate, its data and its settings. With systemd, it starts.
pub(super) fn add(layout: &Layout, progress: &mut Progress, node: &Node) -> Result<(), Failure> {
    let mut machine = progress.machine.clone().context("this is no machine")?;
    let unit = [systemd::node_unit(node)];
    if !machine.nodes().contains(node) {
        machine.begin_disk(node);
        progress.machine = Some(machine.clone());
        progress.former_dirs.retain(|dir| *dir != node.data_dir);
        progress.save(layout, progress.stage)?;
    } else if layout.uses_systemd() && stored_map(&node.data_dir).is_none() {
        // The node waits for its disk, and must not start beside its first run.
        systemd::systemctl(&["stop"], &unit)?;
    }
    Authority::open(&layout.tls())?.certify_disk(&machine.application(), &node.name)?;
    first_start::register(layout, &machine, node, progress)?;
    machine.set_disk(node.number, &node.data_dir);
    settings::write_services(layout, &machine, progress)?;
    progress.machine = Some(machine);
    progress.save(layout, progress.stage)?;
    if layout.uses_systemd() {
        systemd::enable(&unit)?;
    }
    Ok(())
}

/// After a join, the machine has a certificate for its first disk, and for no other.
pub(super) fn certify_all(layout: &Layout, machine: &Machine) -> Result<(), Failure> {
    let ca = Authority::open(&layout.tls())?;
    for node in machine.nodes().iter().filter(|node| node.number > 1) {
        ca.certify_disk(&machine.application(), &node.name)?;
    }
    if machine.lacks_first_disk {
        ca.revoke_disk(&machine.name, &machine.name)?;
    }
    Ok(())
}

/// Stops the node, and deletes its settings. Its data stays.
pub(super) fn forget(layout: &Layout, progress: &mut Progress, node: &Node) -> Result<(), Failure> {
    let mut machine = progress.machine.clone().context("this is no machine")?;
    machine.remove_disk(node.number);
    if layout.uses_systemd() {
        systemd::disable(&format!("{}.service", systemd::node_unit(node)))?;
    }
    Authority::open(&layout.tls())?.revoke_disk(&machine.name, &node.name)?;
    settings::remove_node(layout, node)?;
    settings::write_services(layout, &machine, progress)?;
    progress.machine = Some(machine);
    progress.former_dirs.push(node.data_dir.clone());
    Ok(progress.save(layout, progress.stage)?)
}

/// Forgets the disks that the cluster has removed, unless it has removed the whole machine.
pub(super) fn forget_removed(layout: &Layout, progress: &mut Progress) -> Result<(), Failure> {
    let Some(machine) = progress.machine.clone().filter(|it| it.nodes().len() > 1) else {
        return Ok(());
    };
    let map = machine.stored_map().unwrap_or_default();
    let (removed, staying): (Vec<_>, Vec<_>) =
        machine.nodes().into_iter().partition(|node| node.is_removed(&map));
    for node in removed.iter().filter(|_| !staying.is_empty()) {
        forget(layout, progress, node)?;
        let (name, dir) = (&node.name, node.data_dir.display());
        print_err(&format!("note: the cluster has removed {name}, so {dir} is no longer used"));
    }
    Ok(())
}
