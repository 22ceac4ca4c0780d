//! `nbdctl project`: the quotas of projects, and their use.

use clap::{ArgGroup, Subcommand};
use nbd_access::Project;
use nbd_api::project::{ProjectUse, UpdateProject};
use nbd_service::{ByteSize, stderr};

use crate::api::{ApiFlags, ListScope, requests};
use crate::failure::Failure;
use crate::output::{Cell, Column, CommandContext};
use crate::{human, size};

pub(crate) const HELP: &str = "\
Examples:
  nbdctl project set shop --quota 500GiB --max-volumes 100
  nbdctl project set shop --quota none
  nbdctl project list

The project shop has the volumes whose names begin with shop/. Its quota limits the sum of their
sizes (PROVISIONED), so no write fails because of it. USED is their disk space, with snapshots.";

/// Flags of `nbdctl project`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Set or remove the limits of a project. A limit below the present use only refuses growth.
    #[command(after_help = HELP, alias = "update")]
    #[command(group = ArgGroup::new("limits").required(true).multiple(true))]
    Set {
        /// The project. It need not have a volume yet.
        project: Project,
        /// The most that the sizes of its volumes may add up to, such as 500GiB, or `none`.
        #[arg(long, group = "limits", value_name = "SIZE", value_parser = parse_size)]
        quota: Option<Limit>,
        /// The most volumes that it may have, or `none`.
        #[arg(long, group = "limits", value_name = "COUNT", value_parser = parse_count)]
        max_volumes: Option<Limit>,
    },
    /// List the projects that have a quota or a volume.
    #[command(after_help = HELP, alias = "ls")]
    List,
}

/// `None` removes the limit.
#[derive(Debug, Clone, Copy)]
struct Limit(Option<u64>);

fn parse_size(text: &str) -> Result<Limit, String> {
    if text == "none" {
        return Ok(Limit(None));
    }
    if let Ok(number @ 1..size::MIB) = text.parse::<u64>() {
        stderr::print_line(&size::bare_warning(number));
    }
    let size =
        text.parse::<ByteSize>().map_err(|error| format!("{error}; `none` means no limit"))?;
    Ok(Limit(Some(size.bytes())))
}

fn parse_count(text: &str) -> Result<Limit, &'static str> {
    let count = (text != "none").then(|| text.parse::<u64>()).transpose();
    count.map(Limit).map_err(|_| "expected a whole number, or `none` for no limit")
}

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    match args.command {
        Command::Set { project, quota, max_volumes } => {
            let [quota, max_volumes] = [quota, max_volumes].map(|it| it.map(|limit| limit.0));
            let limits = UpdateProject { quota, max_volumes };
            let request = requests::update_project(&project.to_string(), &limits);
            context.show(&request, |_, project| summary(project))
        }
        Command::List => {
            let mut columns = vec![Column::left("NAME")];
            columns.extend(
                ["VOLUMES", "MAX-VOLUMES", "PROVISIONED", "QUOTA", "USED"].map(Column::right),
            );
            context.list(&requests::projects(), ListScope::Unpaged, columns, |_, it| row(it))
        }
    }
}

fn row(project: &ProjectUse) -> Vec<Cell> {
    let size = |bytes| Cell::from(human::amount(bytes));
    vec![
        human::visible(&project.name).into(),
        Cell::number(project.volumes),
        project.max_volumes.map_or_else(Cell::none, Cell::number),
        size(project.provisioned),
        project.quota.map_or_else(Cell::none, size),
        size(project.used),
    ]
}

fn summary(project: &ProjectUse) -> String {
    let part = |present: u64, limit: Option<u64>, show: fn(u64) -> String| match limit {
        None => format!("{} (no limit)", show(present)),
        Some(limit) if present < limit => format!("{} of {}", show(present), show(limit)),
        Some(limit) => format!("{} of {} (growth is refused)", show(present), show(limit)),
    };
    let bytes = part(project.provisioned, project.quota, human::amount);
    let volumes = part(project.volumes, project.max_volumes, |count| count.to_string());
    format!("project {}: provisioned {bytes}, volumes {volumes}\n", human::visible(&project.name))
}
