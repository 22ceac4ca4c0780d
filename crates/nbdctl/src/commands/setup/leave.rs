//! `nbdctl leave`: undoes `init` or `join` on this machine.
//!
//! All checks come first. Then `leaving.toml` replaces `setup.toml`, and each later step can be
//! repeated after a crash.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use nbd_attach::State;
use nbd_log::io::{Disk as _, FileDisk};
use nbd_model::cluster_map::{DISKS_MAX, DiskName};
use nbd_store::identity::{HARMLESS_FILES, IDENTITY_NAMES, LOCK_FILE};

use super::hung_disk::{self, unless_hung};
use super::installation::{Installation, UNITS};
use super::layout::Layout;
use super::machine::Machine;
use super::node::Node;
use super::progress::Progress;
use super::standing::{self, Standing};
use super::{files, settings, systemd};
use crate::commands::mount::boot;
use crate::commands::up::print_out;
use crate::data_dir::stored_map;
use crate::failure::{CONFLICT, Failure};
use crate::output::terminal::confirm;
use crate::{human, local_socket};

pub(crate) const HELP: &str = "\
The command stops and disables the services, and deletes the keys and settings of `init` or `join`.
It also removes the program, if they have installed it. Keys of backups and of encrypted volumes
stay. Remove a machine from its cluster first, with `nbdctl node remove NAME --wait`.

Examples:
  nbdctl leave
  nbdctl leave --delete-data
  nbdctl leave --delete-data --force     # on each machine, to end a trial";

/// Flags of `nbdctl leave`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The directory that `init` or `join` was given with --dir.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Also delete everything in the data directories, with this machine's copies of all volumes.
    #[arg(long)]
    delete_data: bool,

    /// Leave although the cluster still has this machine. Volumes can then stop, or be lost.
    #[arg(long)]
    force: bool,

    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let layout = Layout::of_client(args.dir.as_deref())?;
    let _lock = layout.config.exists().then(|| layout.lock()).transpose()?;
    let installation = Installation::recorded(&layout)?;
    let begun = Progress::leaving(&layout)?;
    let progress = match &begun {
        None if Progress::path(&layout).exists() => Progress::load(&layout)?,
        begun => begun.clone(),
    };
    let Some(progress) = progress else { return leave_nothing(&layout, &installation, args) };
    let machine = progress.machine.as_ref();
    let with_data = || {
        let nodes = machine.into_iter().flat_map(Machine::all_nodes);
        Vec::from_iter(nodes.filter(|node| has_data(&node.data_dir)))
    };
    let doomed = if args.delete_data { with_data() } else { Vec::new() };
    doomed.iter().try_for_each(|node| check_own_data(node, &progress))?;
    let deletes_data = !doomed.is_empty();
    let mut advice = String::new();
    if begun.is_none() {
        check_unused(&layout, machine)?;
        advice = check_unneeded(&layout, &progress, args.force, deletes_data)?;
    } else if deletes_data && !progress.may_delete_data && !args.force {
        return Err(Failure::new(CONFLICT, "the interrupted command was to keep the data")
            .hint("repeat it without --delete-data; if the cluster needs no data, add --force"));
    }
    confirm(&question(&progress, &doomed), args.yes)?;

    Progress { may_delete_data: deletes_data, ..progress.clone() }.begin_leaving(&layout)?;
    if layout.uses_systemd() {
        disable_units()?;
    }
    doomed.iter().try_for_each(|node| delete_data(&node.data_dir))?;
    settings::remove(&layout, machine)?;
    remove_keys(&layout, machine)?;
    let former = progress.former_dirs.iter().filter(|dir| has_data(dir)).cloned();
    let kept = Vec::from_iter(with_data().into_iter().map(|node| node.data_dir).chain(former));
    if kept.is_empty() {
        installation.remove_user(&layout)?;
    }
    Progress::finish_leaving(&layout)?;
    installation.remove_files(&layout)?;
    print_out(&(summary(&layout, &progress, &kept) + &advice));
    Ok(())
}

/// A killed `init`, `join` or `leave` may have left only the installed program.
fn leave_nothing(layout: &Layout, installation: &Installation, args: &Args) -> Result<(), Failure> {
    let place = layout.config.display();
    if layout.refuse_other_setup().is_err() {
        let message = format!("the setup in {place} is not from `nbdctl init` or `nbdctl join`");
        return Err(Failure::new(CONFLICT, message).hint("remove a setup with files by hand"));
    }
    let mut below = files::names_in(&layout.state).into_iter().map(|it| layout.state.join(it));
    let is_of_node = |dir: &PathBuf| {
        unless_hung(dir).is_none_or(|dir| IDENTITY_NAMES.iter().any(|it| dir.join(it).is_file()))
    };
    if args.delete_data
        && let Some(data_dir) = below.find(is_of_node)
    {
        let message = format!("no setup says whether the data in {} is needed", data_dir.display());
        return Err(Failure::new(CONFLICT, message).hint("if it is not, empty that directory"));
    }
    installation.remove_files(layout)?;
    print_out(&format!("{place} has no setup to undo. Delete any kept data by hand.\n"));
    if args.dir.is_none() && !layout.uses_systemd() {
        print_out("To undo a setup of the whole machine, use sudo.\n");
    }
    Ok(())
}

/// Fails while a volume or another node on this machine needs the keys or the services.
fn check_unused(layout: &Layout, machine: Option<&Machine>) -> Result<(), Failure> {
    // Other users cannot read the records, and cannot attach devices either.
    let devices = nbd_attach::Machine::new(nbd_attach::STATE_DIRECTORY.into()).list();
    let working =
        devices.into_iter().flatten().filter(|it| !matches!(it.state, State::Failed { .. }));
    let mut targets = working.filter_map(|it| it.target).chain(boot::targets());
    let has_own_keys = |tls: Option<&Path>| tls.is_some_and(|it| it.starts_with(layout.tls()));
    if let Some(used) = targets.find(|it| layout.uses_systemd() || has_own_keys(it.tls.as_deref()))
    {
        let volume = human::name(&used.volume);
        return Err(Failure::new(CONFLICT, format!("this machine still uses volume {volume}"))
            .hint("end that with `nbdctl umount` or `nbdctl detach`"));
    }
    if local_socket::has_clients(&layout.socket()) {
        let message = format!("a program still uses {}", layout.socket().display());
        return Err(Failure::new(CONFLICT, message).hint("stop the virtual machines of this host"));
    }
    let own = machine.into_iter().flat_map(Machine::all_nodes);
    let own = Vec::from_iter(own.map(|node| format!("{}.service", systemd::node_unit(&node))));
    let units = layout.uses_systemd().then(systemd::used_units).transpose()?;
    let mut nodes = units.into_iter().flatten().filter(|it| it.starts_with("nbd-replica@"));
    nodes.find(|unit| !own.contains(unit)).map_or(Ok(()), |unit| {
        Err(Failure::new(CONFLICT, format!("this machine runs another node, {unit}"))
            .hint("remove that node from its cluster, and disable its unit"))
    })
}

/// Fails if the cluster needs this machine. Returns what remains to be done in the cluster.
fn check_unneeded(
    layout: &Layout,
    progress: &Progress,
    force: bool,
    deletes_data: bool,
) -> Result<String, Failure> {
    let Progress { name, cluster, .. } = progress;
    let standing = match &progress.machine {
        Some(machine) => standing::of(layout, machine, progress)?,
        None => Standing::Unregistered,
    };
    match standing {
        Standing::Revoked if deletes_data && !force => {
            let message =
                format!("{name} is revoked, but cluster {cluster} may still need its data");
            Err(Failure::new(CONFLICT, message).hint(format!(
                "if `nbdctl node list` on another machine lacks {name}, add --force"
            )))
        }
        Standing::Out | Standing::Revoked => Ok(String::new()),
        Standing::Unregistered => Ok(format!(
            "To free the name, run `nbdctl ca revoke {name}` on a machine of the cluster.\n"
        )),
        Standing::Alone if force => Ok(String::new()),
        Standing::Member if force => Ok(format!(
            "If the cluster goes on, run `nbdctl node remove {name}` on one of its machines.\n"
        )),
        Standing::Alone => {
            let message = format!("{name} is the only machine of cluster {cluster}");
            Err(Failure::new(CONFLICT, message).hint("to end the cluster for good, add --force"))
        }
        Standing::Member => {
            let message = format!("cluster {cluster} may still need {name}");
            Err(Failure::new(CONFLICT, message)
                .hint(format!("first run `nbdctl node remove {name} --wait` on another machine"))
                .hint("if the whole cluster ends, or is gone, add --force"))
        }
    }
}

/// Another disk may be mounted in the place of the node's.
fn check_own_data(node: &Node, progress: &Progress) -> Result<(), Failure> {
    hung_disk::check(&node.data_dir)?;
    let stored_id = stored_map(&node.data_dir).and_then(|map| map.cluster);
    let ids = stored_id.map(|id| id.to_string()).zip(progress.cluster_id.as_ref());
    let has_names = node
        .identity()
        .is_some_and(|it| it.node.as_str() == node.name && it.cluster.as_str() == progress.cluster);
    if has_names && ids.is_none_or(|(stored, own)| stored == *own) {
        return Ok(());
    }
    let path = node.data_dir.display();
    Err(Failure::new(CONFLICT, format!("{path} does not have the data of node {}", node.name))
        .hint("repeat the command without --delete-data"))
}

fn question(progress: &Progress, doomed: &[Node]) -> String {
    let Progress { name, cluster, .. } = progress;
    let dirs = Vec::from_iter(doomed.iter().map(|node| node.data_dir.display().to_string()));
    let data = (!dirs.is_empty()).then(|| format!(", and ALL DATA in {}", dirs.join(", ")));
    let data = data.unwrap_or_default();
    format!("Leave cluster {cluster}, and delete the keys and settings of {name}{data}?")
}

fn disable_units() -> anyhow::Result<()> {
    let used = systemd::used_units()?;
    for (file, _) in UNITS {
        let template = |unit: &str| Some(format!("{}@.service", unit.split_once('@')?.0));
        let is_of_file = |unit: &&String| *unit == file || template(unit).as_deref() == Some(file);
        used.iter().filter(is_of_file).try_for_each(|unit| systemd::disable(unit))?;
    }
    Ok(())
}

/// The identity file is last, so that a repeated command still recognizes the directory.
fn delete_data(data_dir: &Path) -> Result<(), Failure> {
    let shown = data_dir.display();
    let _lock =
        FileDisk::open(data_dir).and_then(|disk| disk.lock(LOCK_FILE)).map_err(|error| {
            Failure::new(CONFLICT, format!("cannot lock {shown}: {error}"))
                .hint("stop the program that uses the directory, and repeat this command")
        })?;
    let mut names = files::names_in(data_dir);
    names.retain(|name| name != "lost+found");
    names.sort_by_key(|name| IDENTITY_NAMES.contains(&name.as_str()));
    for path in names.iter().map(|name| data_dir.join(name)) {
        if path.is_dir() { files::remove_tree(&path) } else { files::remove(&path) }?;
    }
    files::remove_if_empty(data_dir);
    Ok(())
}

fn remove_keys(layout: &Layout, machine: Option<&Machine>) -> Result<(), Failure> {
    let tls = if machine.is_some() { layout.tls() } else { layout.client_tls() };
    if let Some(machine) = machine.map(|machine| machine.name.as_str()) {
        // Removed disks have left their keys too.
        let mut disks = (2..=DISKS_MAX).map(|number| DiskName { number, machine }.node());
        disks.try_for_each(|node| files::remove_tree(&tls.join(node)))?;
    }
    nbd_ca::remove_credentials(&tls, machine.map(|it| it.name.as_str()))?;
    files::remove_if_empty(&tls);
    files::remove_if_empty(&layout.tls());
    Ok(())
}

fn has_data(directory: &Path) -> bool {
    let is_data = |name: &String| !HARMLESS_FILES.contains(&name.as_str());
    unless_hung(directory).is_none_or(|it| files::names_in(it).iter().any(is_data))
}

fn summary(layout: &Layout, progress: &Progress, kept_data: &[PathBuf]) -> String {
    let mut text = format!("{} has left cluster {}.\n", progress.name, progress.cluster);
    for data_dir in kept_data {
        let _ = writeln!(
            text,
            "Its data stays in {}, until you empty that directory.",
            data_dir.display()
        );
    }
    for directory in [layout.config.clone(), layout.tls()] {
        let mut names = files::names_in(&directory);
        names.retain(|name| !kept_data.contains(&directory.join(name)));
        if !names.is_empty() {
            let names = human::visible(&names.join(", "));
            let _ = writeln!(text, "These stay in {}: {names}", directory.display());
        }
    }
    text
}
