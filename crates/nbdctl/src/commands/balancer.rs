//! `nbdctl balancer`: lists the load balancers.

use clap::Subcommand;
use nbd_api::{Balancer, BalancerState};

use crate::api::{ApiFlags, ListScope, requests};
use crate::commands::shard::optional;
use crate::failure::Failure;
use crate::human;
use crate::output::{Cell, Column, CommandContext, Style};

/// Flags of `nbdctl balancer`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the load balancers that run, and those that have fallen silent.
    #[command(after_help = HELP, aliases = ["ls", "get"])]
    List,
}

pub(crate) const HELP: &str = "\
Example:
  nbdctl balancer list

A silent load balancer leaves the list when a new one starts, or after a day. One that was stopped
on purpose leaves it at once. The last one always stays.";

pub(crate) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let Command::List = args.command;
    let mut context = CommandContext::new(api_flags)?;
    let columns = ["NAME", "STATE", "ADDRESS", "LAST-REPORT", "VERSION"].map(Column::left).into();
    context.list(&requests::balancers(), ListScope::Unpaged, columns, |_, it: &Balancer| {
        let state = match it.state {
            BalancerState::Up => Cell::new("up", Style::Good),
            BalancerState::Silent => Cell::new("silent", Style::Bad),
            BalancerState::Stopped => Cell::new("stopped", Style::Warn),
        };
        let age = human::seconds(it.silent_seconds).into();
        let [address, version] = [&it.address, &it.version].map(|it| optional(it.as_deref()));
        vec![human::name(&it.name).into(), state, address, age, version]
    })
}
