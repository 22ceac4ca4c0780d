//! `nbdctl cluster`: shows and raises the format level. [`id`] has the commands for the cluster ID,
//! and [`placement`] those for the planner. [`restart`] restarts the machines.

mod id;
mod placement;
mod restart;

use std::path::PathBuf;

use clap::Subcommand;
use nbd_api::{Upgrade, UpgradeBlocker};

use crate::api::{ApiFlags, requests};
use crate::commands::shard::optional;
use crate::failure::{CONFLICT, Failure, UNAVAILABLE};
use crate::human;
use crate::output::{Cell, Column, CommandContext, Output};

/// Flags of `nbdctl cluster`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the next actions of the planner, and what blocks them.
    #[command(after_help = placement::PLAN_HELP)]
    Plan,
    /// Change the settings of self-healing and placement, and those for new and deleted volumes.
    #[command(after_help = placement::SET_HELP)]
    Set(placement::Settings),
    /// Restart one machine after the other, so that all run the installed program.
    #[command(after_help = restart::HELP)]
    Restart(restart::Flags),
    /// Raise the format level after all processes run the new release, or show which ones are not
    /// ready. After the raise, no node can return to the earlier release.
    #[command(after_help = UPGRADE_HELP)]
    Upgrade {
        /// Only show the levels and the processes that are not ready.
        #[arg(long = "dry-run", visible_alias = "check")]
        check: bool,
    },
    /// Print the cluster ID, for the key cluster_id in cluster.toml.
    #[command(after_help = id::HELP)]
    Id,
    /// Print a new random ID for a restored copy. Needs no cluster.
    #[command(after_help = id::COPY_HELP)]
    NewId,
    /// Give a copied data directory a new cluster ID, so that the copy and its original refuse each
    /// other. Run it for each directory of the copy, before the first start.
    #[command(after_help = id::COPY_HELP)]
    SetId {
        /// The copied data directory of one node.
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// The ID from `nbdctl cluster new-id`, the same for all directories of the copy.
        #[arg(long, value_name = "ID")]
        id: nbd_model::ClusterId,
    },
}

pub(crate) const HELP: &str = "\
Examples:
  nbdctl cluster plan
  nbdctl cluster set --placement auto
  nbdctl cluster restart
  nbdctl cluster upgrade";

const UPGRADE_HELP: &str = "\
Examples:
  nbdctl cluster upgrade --dry-run
  nbdctl cluster upgrade";

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    match args.command {
        Command::Plan => placement::plan(api_flags),
        Command::Set(settings) => placement::set(&settings, api_flags),
        Command::Restart(flags) => restart::run(&flags, api_flags),
        Command::Upgrade { check } => upgrade(check, api_flags),
        Command::Id => id::show(api_flags),
        Command::NewId => id::make(api_flags),
        Command::SetId { data_dir, id } => id::set(&data_dir, id, api_flags),
    }
}

fn upgrade(check: bool, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    let response = context.client.send(&requests::format_levels())?;
    let Upgrade { level, target_level, blockers, .. } = response.value()?;
    if check || level == target_level || !blockers.is_empty() {
        context.out.print_response(&response, describe)?;
        return fail_if_blocked(&blockers);
    }
    let response = context.client.send(&requests::raise_format_level())?;
    context.out.print_response(&response, |_, raised: &Upgrade| {
        format!("Raised the format level from {level} to {}.\n", raised.level)
    })
}

fn fail_if_blocked(blockers: &[UpgradeBlocker]) -> Result<(), Failure> {
    if blockers.iter().any(|blocker| blocker.process.is_none()) {
        Err(Failure::new(UNAVAILABLE, "a shard does not answer, so its format level is unknown"))
    } else if blockers.is_empty() {
        Ok(())
    } else {
        Err(Failure::new(CONFLICT, "not every process is ready, so the format level is unchanged"))
    }
}

fn describe(out: &Output, upgrade: &Upgrade) -> String {
    let Upgrade { level, target_level, blockers, .. } = upgrade;
    if blockers.is_empty() && level == target_level {
        return format!("The format level is {level}. No node supports a higher level.\n");
    }
    if blockers.is_empty() {
        return format!(
            "The format level is {level}. Run `nbdctl cluster upgrade` to raise it to \
             {target_level}.\n"
        );
    }
    let columns = vec![Column::right("SHARD"), Column::left("PROCESS"), Column::left("REASON")];
    let row = |UpgradeBlocker { shard, process, reason }: &UpgradeBlocker| {
        let shard = Cell::number((*shard).into());
        vec![shard, optional(process.as_deref()), human::visible(reason).into()]
    };
    let table = out.table(columns, blockers.iter().map(row).collect());
    format!("The format level is {level}. Not ready for level {target_level}:\n\n{table}")
}
