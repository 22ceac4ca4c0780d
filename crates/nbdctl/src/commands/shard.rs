//! `nbdctl shard`: shows and splits shards, and changes their replicas and leaders.

use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use clap::Subcommand;
use nbd_api::{
    AddMember, GiveUpShard, HealthStatus, Member, MemberRole, Plan, ReplaceMember, Shard,
    TransferLeadership,
};
use nbd_model::ObstacleKind;
use nbd_service::HostPort;

use crate::api::{ApiFlags, ListScope, requests};
use crate::commands::operation;
use crate::failure::{CONFLICT, FAILED, Failure, NOT_ALLOWED, NOT_FOUND, UNAVAILABLE};
use crate::human;
use crate::output::{Cell, Column, CommandContext, Output, Style, terminal};

/// Flags of `nbdctl shard`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List all shards.
    #[command(alias = "ls")]
    #[command(after_help = "Example:\n  nbdctl shard list")]
    List,
    /// Show a shard and its replicas.
    #[command(aliases = ["inspect", "info", "describe"])]
    #[command(after_help = "Example:\n  nbdctl shard show 0")]
    Show {
        /// The number of the shard.
        shard: u32,
    },
    /// List shards, or show one.
    #[command(hide = true)]
    Get {
        /// The number of the shard.
        shard: Option<u32>,
    },
    /// Transfer leadership to another node. Clients see a pause of a few milliseconds.
    #[command(after_help = "Examples:\n  nbdctl shard transfer 0\n  \
                            nbdctl shard transfer 0 nbd-1-2")]
    Transfer {
        /// The number of the shard.
        shard: u32,
        /// The new leader. Default: the most up-to-date node that is not cordoned.
        node: Option<String>,
    },
    /// Add a replica. The node must be running, and with manual placement be configured for the
    /// shard. The node first deletes any data left from a removed replica.
    #[command(after_help = ADD_HELP)]
    Add {
        /// The number of the shard.
        shard: u32,
        /// The node of the new replica.
        node: String,
        /// The gRPC address of the node. Default: the address in `nbdctl node list`.
        #[arg(long, value_name = "ADDR")]
        grpc: Option<HostPort>,
        /// Wait until the replica is a voter, and show the progress.
        #[arg(long)]
        wait: bool,
    },
    /// Remove a replica permanently. On a terminal, nbdctl asks for confirmation.
    #[command(aliases = ["rm", "delete"])]
    #[command(after_help = "Example:\n  nbdctl shard remove 0 3\n\n\
                            If the shard would lose its majority, the exit code is 3.")]
    Remove {
        /// The number of the shard.
        shard: u32,
        /// The id of the replica, as `show` prints it.
        replica: u64,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Replace a running or failed replica with a new one on another node. The old replica is
    /// removed once the new one is a voter.
    #[command(after_help = REPLACE_HELP)]
    Replace {
        /// The number of the shard.
        shard: u32,
        /// The id of the old replica, as `show` prints it.
        replica: u64,
        /// The node of the new replica.
        node: String,
        /// The gRPC address of the node. Default: the address in `nbdctl node list`.
        #[arg(long, value_name = "ADDR")]
        grpc: Option<HostPort>,
        /// Wait until the old replica is removed, and show the progress.
        #[arg(long)]
        wait: bool,
    },
    /// Give about half of a shard's data to a new shard on the same nodes. Nothing is copied.
    #[command(after_help = SPLIT_HELP)]
    Split {
        /// The number of the shard.
        shard: u32,
    },
    /// Start a shard empty that has lost all its disks. Its volumes are gone.
    #[command(after_help = GIVE_UP_HELP)]
    GiveUp {
        /// The numbers of all lost shards.
        #[arg(required = true)]
        shard: Vec<u32>,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
}

pub(crate) const HELP: &str = "\
Examples:
  nbdctl shard list
  nbdctl shard show 0
  nbdctl shard replace 0 2 nbd-1-4 --wait
  nbdctl shard split 0";

const ADD_HELP: &str = "\
Examples:
  nbdctl shard add 0 nbd-1-4 --wait
  nbdctl shard add 0 nbd-1-4 --grpc 10.0.0.4:7400";

const REPLACE_HELP: &str = "\
Examples:
  nbdctl shard replace 0 2 nbd-1-4 --wait
  nbdctl shard replace 0 2 nbd-1-4 --grpc 10.0.0.4:7400
  nbdctl operation cancel replace-0-2-4";

const SPLIT_HELP: &str = "\
A volume stays together with its snapshots and clones. Clients of the moved volumes pause for a
moment. Shards never merge, and a repeated command splits again.

If placement is manual, or the shard cannot be split now, the exit code is 3.

Example:
  nbdctl shard split 0";

const GIVE_UP_HELP: &str = "\
If any disk of the shard is left, use `nbdctl recover` instead. Afterwards, `nbdctl restore` brings
the volumes back from a backup. Without a terminal, nothing changes without --yes.

If a running node has the shard's data, or placement is manual, the exit code is 3.

Example:
  nbdctl shard give-up 2";

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    match args.command {
        Command::List | Command::Get { shard: None } => list(context),
        Command::Show { shard } | Command::Get { shard: Some(shard) } => {
            context.show(&requests::shard(shard), details)
        }
        Command::Transfer { shard, node } => {
            let request = requests::transfer_leadership(shard, &TransferLeadership { node });
            let response = context.client.send(&request);
            let response = response.map_err(|failure| point_to_replicas(failure, shard))?;
            context.out.print_response(&response, |_, shard: &Shard| match &shard.leader {
                Some(leader) => format!("shard {} is led by {leader}\n", shard.shard),
                None => format!("shard {} is electing a leader\n", shard.shard),
            })
        }
        Command::Add { shard, node, grpc, wait } => {
            let grpc = grpc.map(|grpc| grpc.to_string());
            let response =
                context.client.send(&requests::add_member(shard, &AddMember { node, grpc }))?;
            operation::report_started(&mut context, &response, wait)
        }
        Command::Remove { shard, replica, yes } => {
            let question = format!("Remove replica {replica} of shard {shard} and its data?");
            terminal::confirm(&question, yes)?;
            let response = context.client.send(&requests::remove_member(shard, replica));
            response.map_err(|failure| point_to_replicas(failure, shard))?;
            context.out.print_message(&format!("replica {replica} of shard {shard} removed"))
        }
        Command::Replace { shard, replica, node, grpc, wait } => {
            let grpc = grpc.map(|grpc| grpc.to_string());
            let request = requests::replace_member(shard, replica, &ReplaceMember { node, grpc });
            let response = context.client.send(&request)?;
            operation::report_started(&mut context, &response, wait)
        }
        Command::GiveUp { shard, yes } => give_up(context, shard, yes),
        Command::Split { shard } => {
            let response = context.client.send(&requests::split_shard(shard));
            let response = response.map_err(warn_of_second_split)?;
            context.out.print_response(&response, |_, new: &Shard| {
                let volumes = human::counted(new.volumes, "volume");
                format!("shard {shard} split: the new shard {} has {volumes}\n", new.shard)
            })
        }
    }
}

fn give_up(mut context: CommandContext, mut shards: Vec<u32>, yes: bool) -> Result<(), Failure> {
    // The others need shard 0, and a shard's number is above that of its parent.
    shards.sort_unstable();
    shards.dedup();
    if !yes {
        check_leaderless(&context, &shards)?;
    }
    let numbers = Vec::from_iter(shards.iter().map(u32::to_string)).join(" and ");
    if !yes && !io::stdin().is_terminal() {
        let hint = format!("add --yes to give up the volumes of shard {numbers}");
        return Err(Failure::new(FAILED, "not confirmed; nothing was changed").hint(hint));
    }
    let question = format!("Is no disk of shard {numbers} left, and may all its volumes be lost?");
    terminal::confirm(&question, yes)?;
    for (done, &shard) in shards.iter().enumerate() {
        if done > 0 {
            await_missed(&context, shard);
        }
        let request = GiveUpShard { lose_volumes: true, also_lost: shards[done + 1..].to_vec() };
        let response = context.client.send(&requests::give_up_shard(shard, &request));
        let response = response.map_err(|failure| match done {
            0 => failure,
            _ => failure.hint(format!("repeat the command from shard {shard} on")),
        })?;
        context.out.print_response(&response, |_, _: &Shard| {
            format!("shard {shard} begins empty: restore its volumes with `nbdctl restore`\n")
        })?;
    }
    Ok(())
}

/// Spares the user a confirmation that the cluster would refuse.
fn check_leaderless(context: &CommandContext, shards: &[u32]) -> Result<(), Failure> {
    for &shard in shards {
        match context.client.ask(&requests::shard(shard)) {
            Ok(found) if found.leader.is_some() => {
                let message = format!("cannot give up shard {shard}: it has a leader");
                return Err(Failure::new(CONFLICT, message));
            }
            Err(failure) if [NOT_ALLOWED, NOT_FOUND].contains(&failure.code()) => {
                return Err(failure);
            }
            // A lost shard does not answer.
            _ => {}
        }
    }
    Ok(())
}

/// The planner must miss a shard before its give-up, and it starts anew with shard 0.
fn await_missed(context: &CommandContext, shard: u32) {
    const WAIT_MAX: Duration = Duration::from_secs(25);
    let is_missed = |plan: Plan| {
        plan.obstacles
            .iter()
            .any(|it| it.kind.parse() == Ok(ObstacleKind::NoMajority) && it.shard == Some(shard))
    };
    let began = Instant::now();
    while began.elapsed() < WAIT_MAX && !context.client.ask(&requests::plan()).is_ok_and(is_missed)
    {
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// The usual advice is to try again, but the first request may have taken effect.
fn warn_of_second_split(failure: Failure) -> Failure {
    match failure.code() {
        UNAVAILABLE => {
            failure.hint("look for a new shard in `nbdctl shard list` before you try again")
        }
        _ => failure,
    }
}

/// A refusal names replicas only by their ids, or not at all.
fn point_to_replicas(failure: Failure, shard: u32) -> Failure {
    match failure.code() {
        CONFLICT => {
            failure.hint(format!("`nbdctl shard show {shard}` shows the state of its replicas"))
        }
        _ => failure,
    }
}

fn list(mut context: CommandContext) -> Result<(), Failure> {
    let columns = vec![
        Column::right("SHARD"),
        Column::left("HEALTH"),
        Column::left("LEADER"),
        Column::right("REPLICAS"),
        Column::right("LAG"),
        Column::right("VOLUMES"),
        Column::right("PROVISIONED"),
        Column::right("ALLOCATED"),
        Column::right("FREE"),
        Column::right("SESSIONS"),
        Column::left("REASON"),
    ];
    context.list(&requests::shards(), ListScope::Unpaged, columns, |_, shard: &Shard| {
        let alive = shard.members.iter().filter(|member| member.alive).count();
        let lag = shard.members.iter().filter(|m| m.alive).map(|member| member.lag).max();
        vec![
            Cell::number(shard.shard.into()),
            health(shard.health),
            optional(shard.leader.as_deref()),
            format!("{alive}/{}", shard.members.len()).into(),
            lag.map_or_else(Cell::none, Cell::number),
            Cell::number(shard.volumes),
            human::amount(shard.provisioned).into(),
            human::amount(shard.allocated).into(),
            shard.writable.map_or_else(Cell::none, |bytes| human::amount(bytes).into()),
            Cell::number(shard.sessions.into()),
            human::visible(shard.reason.as_deref().unwrap_or_default()).into(),
        ]
    })
}

/// A health status as a coloured cell.
pub(crate) fn health(status: HealthStatus) -> Cell {
    match status {
        HealthStatus::Ok => Cell::new("ok", Style::Good),
        HealthStatus::Degraded => Cell::new("degraded", Style::Warn),
        HealthStatus::Down => Cell::new("down", Style::Bad),
    }
}

pub(crate) fn role(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Leader => "leader",
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
    }
}

pub(crate) fn optional(text: Option<&str>) -> Cell {
    text.map_or_else(Cell::none, |text| human::visible(text).into())
}

fn details(out: &Output, shard: &Shard) -> String {
    let reason = shard.reason.iter().map(|reason| human::visible(reason).into());
    let writable = shard.writable.map_or_else(Cell::none, |bytes| human::amount(bytes).into());
    let details = out.details(&[
        ("Shard", vec![Cell::number(shard.shard.into())]),
        ("Split from", shard.parent.iter().map(|parent| Cell::number((*parent).into())).collect()),
        ("Health", vec![health(shard.health)]),
        ("Reason", reason.collect()),
        ("Leader", vec![optional(shard.leader.as_deref())]),
        ("Term", vec![Cell::number(shard.term)]),
        ("Committed", vec![Cell::number(shard.committed)]),
        ("Volumes", vec![Cell::number(shard.volumes)]),
        ("Provisioned", vec![human::amount(shard.provisioned).into()]),
        ("Allocated", vec![human::amount(shard.allocated).into()]),
        ("Free", vec![writable]),
        ("Sessions", vec![Cell::number(shard.sessions.into())]),
    ]);
    let columns = vec![
        Column::right("REPLICA"),
        Column::left("NODE"),
        Column::left("ROLE"),
        Column::left("ALIVE"),
        Column::right("LAG"),
        Column::right("FREE"),
        Column::left("RESYNC"),
    ];
    let members = out.table(columns, shard.members.iter().map(member).collect());
    format!("{details}\n{members}")
}

fn member(member: &Member) -> Vec<Cell> {
    let alive = if member.alive { "yes".into() } else { Cell::new("no", Style::Bad) };
    let resync = member.resync.map(|resync| {
        let (done, total) = (human::amount(resync.bytes_done), human::amount(resync.bytes_total));
        let left = resync.seconds_left.map(|left| format!(", {} left", human::seconds(left)));
        format!("{done} of {total}{}", left.unwrap_or_default())
    });
    vec![
        Cell::number(member.replica),
        human::visible(&member.node).into(),
        role(member.role).into(),
        alive,
        Cell::number(member.lag),
        member.writable.map_or_else(Cell::none, |bytes| human::amount(bytes).into()),
        optional(resync.as_deref()),
    ]
}
