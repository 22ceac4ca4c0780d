//! `nbdctl cluster`: shows and raises the format level.

use clap::Subcommand;
use nbd_api::{Upgrade, UpgradeBlocker};

use crate::api::{ApiFlags, Url};
use crate::failure::{CONFLICT, Failure, UNAVAILABLE};
use crate::human;
use crate::output::{Cell, Column, CommandContext, Output};
use crate::shard::optional;

/// Flags of `nbdctl cluster`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Raise the format level after all processes run the new release, or show which ones are not
    /// ready. After the raise, no node can return to the earlier release.
    #[command(after_help = HELP)]
    Upgrade {
        /// Only show the levels and the processes that are not ready.
        #[arg(long, alias = "dry-run")]
        check: bool,
    },
}

pub(crate) const HELP: &str = "\
Examples:
  nbdctl cluster upgrade --check
  nbdctl cluster upgrade";

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let Command::Upgrade { check } = args.command;
    let mut context = CommandContext::new(api_flags)?;
    let url = Url::new("/cluster/upgrade");
    let response = context.client.get(&url)?;
    let Upgrade { level, target_level, blockers, .. } = response.parse()?;
    if check || level == target_level || !blockers.is_empty() {
        context.out.print_response(&response, describe)?;
        return fail_if_blocked(&blockers);
    }
    let response = context.client.post_empty(&url)?;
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
