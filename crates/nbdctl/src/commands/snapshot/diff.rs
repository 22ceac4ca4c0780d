//! `nbdctl snapshot diff`: prints the ranges in which two snapshots differ.

use std::io::{self, IsTerminal as _};

use nbd_api::{ChangedRange, Changes, RangeKind};
use nbd_service::stderr;

use super::{full_name, look_up};
use crate::api::requests;
use crate::failure::{FAILED, Failure};
use crate::human;
use crate::output::{Cell, Column, CommandContext, ListPrinter};
use crate::snapshot_name::split;

pub(super) const HELP: &str = "\
Examples:
  nbdctl snapshot diff vol1@monday tuesday        # what has changed from monday to tuesday
  nbdctl snapshot diff vol1@monday clone1@today
  nbdctl snapshot diff vol1@monday                # the ranges that have data
  nbdctl snapshot diff vol1@monday tuesday --json | jq 'map(.length) | add'

OFFSET and LENGTH are in bytes. KIND is `zero` if the last snapshot has only zeroes there, and else
`data`. The ranges include every byte that differs, in units of 64KiB. They can include equal bytes.
The exit code is 0 whether the snapshots differ or not.";

/// Arguments of `nbdctl snapshot diff`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The snapshot to start from. If it is the only one, it is compared with an empty volume.
    #[arg(value_name = "VOLUME@NAME", value_parser = full_name)]
    first: String,
    /// The snapshot whose changes are listed: VOLUME@NAME, or only the name for the same volume.
    #[arg(value_name = "OTHER")]
    second: Option<String>,
}

pub(super) fn run(context: CommandContext, args: &Args) -> Result<(), Failure> {
    let CommandContext { client, mut out } = context;
    let first = split(&args.first)?;
    let (since, name) = match &args.second {
        None => (None, args.first.clone()),
        Some(second) if second.contains('@') => (Some(first), second.clone()),
        Some(second) => (Some(first), format!("{}@{second}", first.0)),
    };
    let snapshot = look_up(&client, split(&name)?)?;
    let since = since.map(|since| look_up(&client, since)).transpose()?;

    let columns = vec![Column::right("OFFSET"), Column::right("LENGTH"), Column::left("KIND")];
    let is_json = out.is_json();
    let mut list = ListPrinter::new(&mut out, columns);
    let (mut position, mut bytes) = (Some(0), 0_u64);
    while let Some(from) = position {
        let Changes { ranges, next } =
            client.ask(&requests::changes(&snapshot, since.as_ref(), from))?;
        if next.is_some_and(|next| next <= from) {
            return Err(Failure::new(FAILED, "the control API repeats a page of changes"));
        }
        if is_json {
            list.json(ranges.iter().map(|range| serde_json::json!(range)))?;
        } else if !ranges.is_empty() {
            list.rows(ranges.iter().map(row).collect())?;
        }
        bytes = ranges.iter().fold(bytes, |sum, range| sum.saturating_add(range.length));
        position = next;
    }
    list.end()?;
    if io::stderr().is_terminal() {
        stderr::print_line(&format!("{} in total", human::amount(bytes)));
    }
    Ok(())
}

fn row(range: &ChangedRange) -> Vec<Cell> {
    let kind = match range.kind {
        RangeKind::Data => "data",
        RangeKind::Zero => "zero",
    };
    vec![Cell::number(range.offset), Cell::number(range.length), kind.into()]
}
