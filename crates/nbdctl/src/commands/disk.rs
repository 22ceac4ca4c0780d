//! `nbdctl disk`: adds, lists and removes the disks of machines. Each disk is one node.

use std::path::PathBuf;

use clap::Subcommand;
use nbd_api::Node;
use nbd_model::cluster_map::DiskName;
use nbd_service::stderr;

use super::setup::disk_command;
use super::{node, operation};
use crate::api::{ApiFlags, ListScope, Settings, requests};
use crate::failure::{Failure, NOT_FOUND};
use crate::output::{Cell, Column, CommandContext};
use crate::{human, shell};

/// Flags of `nbdctl disk`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Give this machine further disks. No client is disconnected.
    #[command(after_help = ADD_HELP)]
    Add {
        /// An empty directory on the mounted disk.
        #[arg(required = true, value_name = "DIR")]
        data_dirs: Vec<PathBuf>,
        /// The directory that `init` or `join` was given with --dir. Stop that command first.
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// List the disks of all machines.
    #[command(alias = "ls")]
    #[command(after_help = "Example:\n  nbdctl disk list")]
    List,
    /// Move the replicas of a live or dead disk to other disks, and then forget the disk.
    #[command(aliases = ["remove", "delete"], after_help = RM_HELP)]
    Rm {
        /// The name of the disk's node.
        node: String,
        /// Wait until the disk has left the cluster, and show the progress.
        #[arg(long)]
        wait: bool,
        /// End a removal that is in progress, and keep the disk.
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
    },
}

pub(crate) const HELP: &str = "\
Examples:
  nbdctl disk add /srv/nvme2
  nbdctl disk list
  nbdctl disk rm disk2.store1 --wait";

const ADD_HELP: &str = "\
Run it as root, on a machine of `nbdctl init` or `nbdctl join`. It can be repeated. A new disk that
is mounted in the place of a dead one takes over its name.

Example:
  nbdctl disk add /srv/nvme2 /srv/nvme3";

const RM_HELP: &str = "\
On the disk's machine, --wait also stops its node. The data directory stays as it is.

Examples:
  nbdctl disk rm disk2.store1 --wait
  nbdctl disk rm store1 --wait                   # only the first disk of store1
  nbdctl disk rm disk2.store1 --cancel

For a machine's last disk, and if the other disks cannot take the replicas, the exit code is 3.";

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    match args.command {
        Command::Add { data_dirs, dir } => match api_flags.first_set() {
            Some(flag) => {
                Err(Failure::usage(format!("`disk add` works on this machine; remove {flag}")))
            }
            None => disk_command::add(&data_dirs, dir.as_deref()),
        },
        Command::List => list(CommandContext::new(api_flags)?),
        Command::Rm { node, cancel: true, .. } => {
            let context = CommandContext::new(api_flags)?;
            let id = format!("remove-{}", find(&context, &node)?.disk_name());
            operation::cancel(context, &id)
        }
        Command::Rm { node, wait, .. } => remove(api_flags, &node, wait),
    }
}

fn remove(api_flags: &ApiFlags, name: &str, wait: bool) -> Result<(), Failure> {
    let (mut context, settings) = (CommandContext::new(api_flags)?, Settings::load(api_flags)?);
    let node = match find(&context, name) {
        // The removal may have ended before.
        Err(failure) if failure.code() == NOT_FOUND => {
            return if forget(&settings, node_of(name))? { Ok(()) } else { Err(failure) };
        }
        found => found?,
    };
    let response = context.client.send(&requests::remove_node(&node.disk_name()))?;
    operation::report_started(&mut context, &response, wait)?;
    let machine = node.machine.as_deref().unwrap_or_default();
    if !(wait && forget(&settings, &node.node)?) && DiskName::of_node(&node.node, machine).is_some()
    {
        stderr::print_line(&human::visible(&format!(
            "note: after the removal, stop the node with `{}` on {machine}, or restart that \
             machine's `nbdctl join`",
            shell::nbdctl("disk rm", &[&node.node])
        )));
    }
    Ok(())
}

/// Returns whether the node was one of this machine.
fn forget(settings: &Settings, node: &str) -> Result<bool, Failure> {
    let Some(data_dir) = disk_command::forget(settings, node)? else { return Ok(false) };
    let dir = data_dir.display();
    stderr::print_line(&format!(
        "{node} has stopped. Its data stays in {dir}, until you empty it."
    ));
    Ok(true)
}

/// The name of a machine must not lead to another disk, once its first one has left.
fn find(context: &CommandContext, name: &str) -> Result<Node, Failure> {
    let node = context.client.ask(&requests::node(name))?;
    if [name, node_of(name)].contains(&node.node.as_str()) {
        return Ok(node);
    }
    let message = format!("there is no disk {}", human::name(name));
    Err(Failure::new(NOT_FOUND, message).hint("see `nbdctl disk list`"))
}

fn node_of(disk: &str) -> &str {
    DiskName::parse(disk).filter(|it| it.number == 1).map_or(disk, |it| it.machine)
}

fn list(mut context: CommandContext) -> Result<(), Failure> {
    let mut columns = Vec::from(["MACHINE", "NODE", "STATE"].map(Column::left));
    columns.extend(["SIZE", "FILL", "REPLICAS"].map(Column::right));
    context.list(&requests::nodes(), ListScope::Unpaged, columns, |_, node: &Node| {
        vec![
            super::shard::optional(node.machine.as_deref()),
            human::visible(&node.node).into(),
            node::state(node),
            node.disk.map_or_else(Cell::none, |bytes| human::amount(bytes).into()),
            node.fill_percent.map_or_else(Cell::none, |fill| format!("{fill}%").into()),
            Cell::number(node.shards.len() as u64),
        ]
    })
}
