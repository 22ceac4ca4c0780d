//! `nbdctl node`: shows, changes, drains and removes nodes.
//!
//! - `stop`: drains nodes, and checks whether they can be stopped.

mod stop;

use std::collections::BTreeSet;
use std::io::Write as _;

use clap::Subcommand;
use nbd_api::{MemberRole, Node, NodeState, UpdateNode, WarningKind};
use nbd_model::cluster_map::DiskName;

use crate::api::{ApiFlags, Client, ListScope, WaitFlags, requests};
use crate::commands::operation;
use crate::commands::shard::{optional, role};
use crate::failure::Failure;
use crate::human;
use crate::output::{Cell, Column, CommandContext, Output, Style};

/// Flags of `nbdctl node`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List all nodes.
    #[command(alias = "ls")]
    #[command(after_help = "Example:\n  nbdctl node list")]
    List,
    /// Show a node and its replicas.
    #[command(aliases = ["inspect", "info", "describe"])]
    #[command(after_help = "Example:\n  nbdctl node show nbd-1-1")]
    Show {
        /// The name of the node.
        node: String,
    },
    /// List nodes, or show one.
    #[command(hide = true)]
    Get {
        /// The name of the node.
        node: Option<String>,
    },
    /// Prepare a node for maintenance: cordon the node, and move leadership to other nodes. Clients
    /// see a pause of a few milliseconds.
    #[command(after_help = stop::DRAIN_HELP)]
    Drain {
        /// The name of the node.
        node: String,
        /// Wait until the node leads no shard, and show the progress.
        #[arg(long)]
        wait: bool,
    },
    /// Check that all shards keep a healthy majority without these nodes.
    #[command(after_help = stop::CHECK_HELP)]
    OkToStop {
        /// The names of the nodes that stop together.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        #[command(flatten)]
        wait: WaitFlags,
    },
    /// Keep leadership and new replicas away from a node.
    #[command(after_help = "Example:\n  nbdctl node cordon nbd-1-1")]
    Cordon {
        /// The name of the node.
        node: String,
    },
    /// Let a node lead shards and take new replicas again.
    #[command(after_help = "Example:\n  nbdctl node uncordon nbd-1-1")]
    Uncordon {
        /// The name of the node.
        node: String,
    },
    /// Change the zone of a node's machine. Automatic placement keeps the voters of a shard in
    /// different zones.
    #[command(after_help = "Example:\n  nbdctl node set nbd-1-1 --zone rack-a")]
    Set {
        /// The name of the node.
        node: String,
        /// A label for nodes that can fail together, such as a rack, a room or a machine.
        #[arg(long, value_name = "ZONE")]
        zone: String,
    },
    /// Move the replicas of a live or dead node to other nodes, and then forget the node.
    #[command(aliases = ["rm", "delete"], after_help = REMOVE_HELP)]
    Remove {
        /// The name of the node.
        node: String,
        /// Wait until the node has left the cluster, and show the progress.
        #[arg(long)]
        wait: bool,
        /// End a removal that is in progress, and keep the node.
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
    },
}

pub(crate) const HELP: &str = "\
The name of a machine from `nbdctl init` or `nbdctl join` means the nodes of all its disks.

Examples:
  nbdctl node list
  nbdctl node ok-to-stop nbd-1-1
  nbdctl node drain nbd-1-1 --wait
  nbdctl node uncordon nbd-1-1
  nbdctl node set nbd-1-1 --zone rack-a
  nbdctl node remove nbd-1-2 --wait";

const REMOVE_HELP: &str = "\
Examples:
  nbdctl node remove nbd-1-2 --wait && systemctl disable --now nbd-replica@nbd-1-2
  nbdctl node remove nbd-1-2 --cancel

If placement is manual, or the other nodes cannot take the replicas, the exit code is 3.";

const STOLEN_MACHINE: &str = "note: a machine from `nbdctl init` or `nbdctl join` has the CA's \
                              key; after the removal, run `nbdctl leave` there; if it was \
                              stolen, run `nbdctl ca rotate`";

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    match args.command {
        Command::List | Command::Get { node: None } => list(context),
        Command::Show { node } | Command::Get { node: Some(node) } => {
            context.show(&requests::node(&node), details)
        }
        Command::Drain { node, wait } => stop::drain(context, &node, wait),
        Command::OkToStop { nodes, wait } => stop::check(context, &nodes, wait),
        Command::Cordon { node } => cordon(context, &node, true),
        Command::Uncordon { node } => cordon(context, &node, false),
        Command::Set { node, zone } => {
            let response =
                context.client.send(&requests::update_node(&node, &UpdateNode { zone }))?;
            context.out.print_response(&response, |_, node: &Node| {
                let zone = optional(node.zone.as_deref()).text;
                format!("{} is in zone {zone}\n", human::visible(&node.node))
            })
        }
        Command::Remove { node, cancel: true, .. } => {
            operation::cancel(context, &format!("remove-{node}"))
        }
        Command::Remove { node, wait, .. } => remove(context, &node, wait),
    }
}

fn remove(mut context: CommandContext, node: &str, wait: bool) -> Result<(), Failure> {
    warn_of_own_clients(&context.client, node);
    let response = context.client.send(&requests::remove_node(node))?;
    operation::report_started(&mut context, &response, wait)?;
    // The node may be the last one that a process knows at its start.
    let health = context.client.ask(&requests::health());
    let warnings = health.iter().flat_map(|health| &health.warnings);
    for warning in warnings.filter(|warning| warning.kind.parse() == Ok(WarningKind::StaleContacts))
    {
        let text = format!("warning: {}: {}", warning.message, warning.advice);
        _ = writeln!(std::io::stderr(), "{}", human::visible(&text));
    }
    let is_machine = DiskName::parse(node).is_none();
    if is_machine && context.client.ask(&requests::addresses()).is_ok_and(|it| it.trust.is_some()) {
        nbd_service::stderr::print_line(STOLEN_MACHINE);
    }
    Ok(())
}

/// The end of a removal revokes the certificate with which the machine itself attaches volumes.
fn warn_of_own_clients(client: &Client, machine: &str) {
    let Ok(sessions) = client.collect(&requests::sessions(None, None), ListScope::All) else {
        return;
    };
    let own = Some(format!("{}.{machine}", nbd_ca::ROOT));
    let used = sessions.items.iter().filter(|session| {
        session.attachment.as_ref().is_some_and(|attachment| attachment.certificate == own)
    });
    for volume in BTreeSet::from_iter(used.map(|session| session.volume.as_str())) {
        nbd_service::stderr::print_line(&human::visible(&format!(
            "warning: {machine} itself uses volume {volume}, and loses it when the removal ends: \
             stop or migrate that client, or keep the machine with `nbdctl node remove --cancel`"
        )));
    }
}

fn cordon(mut context: CommandContext, node: &str, is_cordoned: bool) -> Result<(), Failure> {
    let response = context.client.send(&requests::set_cordon(node, is_cordoned))?;
    context.out.print_response(&response, |_, node: &Node| {
        let result = if node.cordoned { "cordoned" } else { "uncordoned" };
        format!("{} {result}\n", human::visible(&node.node))
    })
}

fn list(mut context: CommandContext) -> Result<(), Failure> {
    let columns = vec![
        Column::left("NODE"),
        Column::left("STATE"),
        Column::left("VERSION"),
        Column::right("UP FOR"),
        Column::right("LEADS"),
        Column::right("REPLICAS"),
        Column::right("DISK"),
        Column::right("FREE"),
        Column::left("GRPC"),
        Column::left("REASON"),
        Column::left("ZONE"),
        Column::right("FILL"),
        Column::left("ENCRYPTED"),
    ];
    context.list(&requests::nodes(), ListScope::Unpaged, columns, |out, node: &Node| {
        let leads = node.shards.iter().filter(|shard| shard.role == MemberRole::Leader).count();
        let amount =
            |bytes: Option<u64>| bytes.map_or_else(Cell::none, |bytes| human::amount(bytes).into());
        let age = node.started.map(|then| human::age(out.now, then));
        vec![
            human::visible(&node.node).into(),
            state(node),
            optional(node.version.as_deref()),
            optional(age.as_deref()),
            Cell::number(leads as u64),
            Cell::number(node.shards.len() as u64),
            amount(node.disk),
            amount(node.disk_free),
            human::visible(&node.grpc).into(),
            optional(node.reason.as_deref()),
            optional(node.zone.as_deref()),
            node.fill_percent.map_or_else(Cell::none, |fill| format!("{fill}%").into()),
            optional(encrypted(node)),
        ]
    })
}

fn encrypted(node: &Node) -> Option<&'static str> {
    let answer = node.encrypted.map_or("unknown", |it| if it { "yes" } else { "no" });
    (node.state == NodeState::Up).then_some(answer)
}

pub(super) fn state(node: &Node) -> Cell {
    let (state, style) = match node.state {
        NodeState::Up if node.cordoned || node.leaving => ("up", Style::Warn),
        NodeState::Up => ("up", Style::Good),
        NodeState::Down => ("down", Style::Bad),
    };
    let cordoned = if node.cordoned { ",cordoned" } else { "" };
    let leaving = if node.leaving { ",leaving" } else { "" };
    Cell::new(format!("{state}{cordoned}{leaving}"), style)
}

fn details(out: &Output, node: &Node) -> String {
    let amount = |bytes: Option<u64>| -> Vec<Cell> {
        bytes.map(|bytes| human::amount(bytes).into()).into_iter().collect()
    };
    let started = node.started.map(|then| human::moment(out.now, Some(then)).into());
    let details = out.details(&[
        ("Node", vec![human::visible(&node.node).into()]),
        ("State", vec![state(node)]),
        ("Reason", node.reason.iter().map(|reason| human::visible(reason).into()).collect()),
        ("Version", node.version.iter().map(|version| human::visible(version).into()).collect()),
        ("Started", started.into_iter().collect()),
        ("Disk", amount(node.disk)),
        ("Free", amount(node.disk_free)),
        ("Writable", amount(node.writable)),
        ("gRPC", vec![human::visible(&node.grpc).into()]),
        ("Zone", node.zone.iter().map(|zone| human::visible(zone).into()).collect()),
        ("Encrypted", encrypted(node).map(Cell::from).into_iter().collect()),
    ]);
    let columns = vec![Column::right("SHARD"), Column::right("REPLICA"), Column::left("ROLE")];
    let row = |shard: &nbd_api::NodeShard| {
        let number = |number| Cell::number(number);
        vec![number(shard.shard.into()), number(shard.replica), role(shard.role).into()]
    };
    let shards = out.table(columns, node.shards.iter().map(row).collect());
    format!("{details}\n{shards}")
}
