//! The changes of sessions, shards, nodes and operations.

use nbd_api::command::Command;

use super::description::{Description, or};
use super::field::Control::{Choice, Node, Optional, Required};
use super::field::{Field, field};
use crate::format::Text as _;
use crate::link;

pub(super) const END: &str = "/console/clients/end";
pub(super) const REPLACE: &str = "/console/shards/replace";
pub(super) const SPLIT: &str = "/console/shards/split";
pub(super) const LEADER: &str = "/console/shards/leader";
pub(super) const DRAIN: &str = "/console/nodes/drain";
pub(super) const UNCORDON: &str = "/console/nodes/uncordon";
pub(super) const ZONE: &str = "/console/nodes/zone";
pub(super) const REMOVE: &str = "/console/nodes/remove";
pub(crate) const PLACEMENT: &str = "/console/nodes/placement";
pub(super) const CANCEL: &str = "/console/operations/cancel";

pub(crate) fn end_session(id: &str, shard: impl ToString) -> Description<'_> {
    let shard = shard.to_string();
    let form = link::with(END, &[("id", id), ("shard", &shard)]);
    Description::new("End session", form, link::CLIENTS, ("ended", "The session was ended."))
        .object(id.short())
        .destructive()
        .command(move |_| Command::new("session end", &[id]).option("--shard", &shard))
}

pub(crate) fn replace(shard: impl ToString, replica: impl ToString) -> Description<'static> {
    const NONE: &str = "No node can take the replica. Add one, or configure one for the shard.";
    const FIELDS: &[Field] =
        &[field("node", Node(NONE), "Node of the new replica", "It must be running.")];
    let shard = shard.to_string();
    let replica = replica.to_string();
    let form = link::with(REPLACE, &[("shard", &shard), ("replica", &replica)]);
    let notice =
        ("replacing", "The replacement has started. It leaves this list when it is complete.");
    Description::new("Replace replica", form, link::SHARDS, notice)
        .object(format!("{replica} of shard {shard}").short())
        .fields(FIELDS)
        .result(|_| link::OPERATIONS.to_owned())
        .command(move |values| {
            Command::new("shard replace", &[&shard, &replica, or(&values.node, "NODE")])
        })
}

pub(crate) fn split(shard: impl ToString) -> Description<'static> {
    let shard = shard.to_string();
    let notice = ("split", "The shard was split. The new shard is the last in this list.");
    Description::new("Split shard", link::with(SPLIT, &[("shard", &shard)]), link::SHARDS, notice)
        .object(shard.short())
        .command(move |_| Command::new("shard split", &[&shard]))
}

pub(crate) fn move_leader(shard: impl ToString) -> Description<'static> {
    const NONE: &str = "The shard has no other voter that can lead.";
    const FIELDS: &[Field] = &[field("node", Node(NONE), "New leader", "It must be running.")];
    let shard = shard.to_string();
    let page = link::shard(&shard);
    let notice = ("leader-moved", "The shard has its new leader.");
    Description::new("Move leader", link::with(LEADER, &[("shard", &shard)]), link::SHARDS, notice)
        .object(format!("of shard {}", shard.short()))
        .fields(FIELDS)
        .result(move |_| page.clone())
        .command(move |values| Command::new("shard transfer", &[&shard, or(&values.node, "NODE")]))
}

pub(crate) fn drain(node: &str) -> Description<'_> {
    let notice = ("draining", "The node is cordoned, and its shards are moving to other leaders.");
    Description::new("Drain node", link::with(DRAIN, &[("node", node)]), link::NODES, notice)
        .object(node.short())
        .command(|_| Command::new("node drain", &[node]))
}

pub(crate) fn uncordon(node: &str) -> Description<'_> {
    let notice = ("uncordoned", "The node may lead shards again.");
    Description::new("Uncordon node", link::with(UNCORDON, &[("node", node)]), link::NODES, notice)
        .object(node.short())
        .command(|_| Command::new("node uncordon", &[node]))
}

pub(crate) fn set_zone(node: &str) -> Description<'_> {
    const FIELDS: &[Field] =
        &[field("zone", Required, "Zone", "A rack, a room or a machine, such as rack-a.")];
    let notice = ("zone-set", "The node has its new zone.");
    Description::new("Set zone", link::with(ZONE, &[("node", node)]), link::NODES, notice)
        .object(format!("of {}", node.short()))
        .fields(FIELDS)
        .command(|values| {
            Command::new("node set", &[node]).option("--zone", or(&values.zone, "ZONE"))
        })
}

pub(crate) fn remove(node: &str) -> Description<'_> {
    let notice =
        ("removing", "The removal has started. Keep the node running until it leaves this list.");
    Description::new("Remove node", link::with(REMOVE, &[("node", node)]), link::NODES, notice)
        .object(node.short())
        .destructive()
        .command(|_| Command::new("node remove", &[node]))
}

pub(super) fn set_placement() -> Description<'static> {
    const MODES: &[(&str, &str)] = &[("", "Unchanged"), ("auto", "Auto"), ("paused", "Paused")];
    const HELP: &str = "How long a node may be silent, such as 10m.";
    const FIELDS: &[Field] = &[
        field("placement", Choice(MODES), "Placement", "Whether the planner acts."),
        field("replace_after_seconds", Optional, "Replace after (optional)", HELP),
    ];
    let notice = ("placement-set", "The settings of placement were changed.");
    Description::new("Change placement", PLACEMENT, link::NODES, notice).fields(FIELDS).command(
        |values| {
            Command::new("cluster set", &[])
                .option("--placement", &values.placement)
                .option("--replace-after", &values.replace_after)
        },
    )
}

pub(crate) fn cancel(id: &str) -> Description<'_> {
    let form = link::with(CANCEL, &[("id", id)]);
    let notice = ("cancelled", "The operation was cancelled.");
    Description::new("Cancel operation", form, link::OPERATIONS, notice)
        .object(id.short())
        .command(|_| Command::new("operation cancel", &[id]))
}
