//! `nbdctl df`: shows what uses the disk space, and how long the rest lasts.

use nbd_api::{Capacity, ListedVolume, NodeCapacity};

use crate::api::{ApiFlags, requests};
use crate::failure::Failure;
use crate::human::{self, amount};
use crate::output::{Cell, Column, CommandContext, Output, check_complete};

pub(crate) const HELP: &str = "\
Examples:
  nbdctl df
  nbdctl df --output json | jq .days_until_full

Used, Usable and Promised count one replica of each volume. Promised is the sum of their sizes.
OTHER has the other files of a node's file system, and its reserve. FULL continues the growth of the
last day, and needs half an hour of samples.

If a shard does not answer, its volumes are missing, and the exit code is 4.";

pub(crate) fn run(api_flags: &ApiFlags) -> Result<(), Failure> {
    let CommandContext { client, mut out } = CommandContext::new(api_flags)?;
    let response = client.send(&requests::capacity())?;
    out.print_response(&response, text)?;
    check_complete(&response.value()?.missing_shards)
}

fn text(out: &Output, capacity: &Capacity) -> String {
    let Capacity { used, usable, provisioned, nodes, largest, missing_nodes, .. } = capacity;
    let share = |bytes: u64| {
        let percent = (u128::from(bytes) * 100).checked_div((*usable).into()).unwrap_or(0);
        vec![format!("{} ({percent} % of usable)", amount(bytes)).into()]
    };
    let missing = missing_nodes.iter().map(|node| human::visible(node).into());
    let mut text = out.details(&[
        ("Usable", vec![amount(*usable).into()]),
        ("Used", share(*used)),
        ("Promised", share(*provisioned)),
        ("Full", vec![capacity.forecast().into()]),
        ("No figures", missing.collect()),
    ]);
    let mut columns = vec![Column::left("NODE")];
    columns.extend(
        ["SIZE", "VOLUMES", "SNAPSHOTS", "DELETED", "LOG", "OTHER", "FREE"].map(Column::right),
    );
    columns.push(Column::left("FULL"));
    text += &format!("\n{}", out.table(columns, nodes.iter().map(node_row).collect()));
    if !largest.is_empty() {
        let columns = vec![
            Column::left("LARGEST"),
            Column::right("USED"),
            Column::right("SNAP-USED"),
            Column::right("SIZE"),
        ];
        text += &format!("\n{}", out.table(columns, largest.iter().map(volume_row).collect()));
    }
    text
}

fn node_row(node: &NodeCapacity) -> Vec<Cell> {
    let NodeCapacity { size, volumes, snapshots, deleted, log, other, free, .. } = *node;
    let mut row = vec![human::visible(&node.node).into()];
    row.extend(
        [size, volumes, snapshots, deleted, log, other, free].map(|it| Cell::from(amount(it))),
    );
    row.push(node.forecast().into());
    row
}

fn volume_row(ListedVolume { volume, allocated, snapshots, .. }: &ListedVolume) -> Vec<Cell> {
    vec![
        human::name(&volume.name).into(),
        allocated.map_or_else(Cell::none, |bytes| amount(bytes).into()),
        amount(snapshots.allocated).into(),
        amount(volume.size).into(),
    ]
}
