//! `nbdctl session`: lists and disconnects the clients of volumes.

use clap::Subcommand;
use nbd_api::Session;

use crate::api::{ApiFlags, List, requests};
use crate::failure::Failure;
use crate::human;
use crate::output::{Cell, Column, CommandContext};

/// Flags of `nbdctl session`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the clients of volumes, with their addresses and the bytes read and written.
    #[command(after_help = LIST_HELP, aliases = ["ls", "get", "ps"])]
    List {
        /// The same as --volume.
        #[arg(value_name = "VOLUME", conflicts_with = "volume")]
        name: Option<String>,
        /// List only the clients of this volume and its snapshots, or of VOLUME@SNAPSHOT.
        #[arg(long, value_name = "VOLUME")]
        volume: Option<String>,
        /// List only the clients of volumes on this shard.
        #[arg(long, value_name = "SHARD")]
        shard: Option<u32>,
        /// List at most this number of clients. Default: all.
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
    },
    /// End sessions. Their clients are disconnected, and in-flight requests may be lost.
    #[command(after_help = END_HELP, aliases = ["rm", "remove", "delete", "kill"])]
    End {
        /// The ids of the sessions, as `list` prints them.
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
        /// The shard of the sessions. Default: search all shards.
        #[arg(long, value_name = "SHARD")]
        shard: Option<u32>,
    },
}

pub(crate) const HELP: &str = "\
Examples:
  nbdctl session list --volume vol1
  nbdctl session end 0123456789abcdef0123456789abcdef";

const LIST_HELP: &str = "\
Examples:
  nbdctl session list
  nbdctl session list --volume vol1
  nbdctl session list --output json | jq -r '.[].attachment.client'

READ and WRITTEN count the bytes since the session attached to the current LEADER.
ACCESS is `shared`, `ro` (read-only), or `single` (the only writer) with the writer ID, if any.
An incoming writer is marked as `waiting` until its first write.
CERTIFICATE is the name in the certificate of a client that uses TLS.
LOCAL is the share of the reads that a follower on the machine of VIA has answered.
A lost client has had no contact with the cluster for 10 seconds. `nbdctl volume rm` ignores it,
unless it still holds the volume as its single writer.";

const END_HELP: &str = "\
Examples:
  nbdctl session end 0123456789abcdef0123456789abcdef
  nbdctl session list --volume vol1 --output json | jq -r '.[].id' | xargs nbdctl session end

A device attaches again at once. `nbdctl volume fence` keeps it out.";

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let context = CommandContext::new(api_flags)?;
    match args.command {
        Command::List { name, volume, shard, limit } => {
            list(context, &requests::sessions(volume.or(name).as_deref(), shard), limit)
        }
        Command::End { ids, shard } => end(context, &ids, shard),
    }
}

fn list(
    mut context: CommandContext,
    request: &List<Session>,
    limit: Option<u64>,
) -> Result<(), Failure> {
    let columns = vec![
        Column::left("SESSION"),
        Column::left("VOLUME"),
        Column::left("CLIENT"),
        Column::left("VIA"),
        Column::left("LEADER"),
        Column::right("AGE"),
        Column::right("READ"),
        Column::right("WRITTEN"),
        Column::right("PENDING"),
        Column::left("ACCESS"),
        Column::left("CERTIFICATE"),
        Column::right("LOCAL"),
    ];
    context.list(request, limit.into(), columns, |out, session: &Session| {
        let mut row = vec![human::visible(&session.id).into(), human::name(&session.volume).into()];
        match &session.attachment {
            None => {
                row.push(session.lost.map_or_else(Cell::none, |lost| {
                    format!("lost, ends in {}", human::seconds(lost.expires_in_seconds)).into()
                }));
                row.extend((0..6).map(|_| Cell::none()));
            }
            Some(attachment) => row.extend([
                human::visible(&attachment.client).into(),
                human::visible(&attachment.via).into(),
                human::visible(&attachment.leader).into(),
                human::age(out.now, attachment.since).into(),
                human::amount(attachment.counts.read_bytes).into(),
                human::amount(attachment.counts.write_bytes).into(),
                Cell::number(attachment.pending.into()),
            ]),
        }
        row.push(access(session).into());
        let certificate = session.attachment.as_ref().and_then(|it| it.certificate.as_deref());
        row.push(certificate.map_or_else(Cell::none, |name| human::visible(name).into()));
        let attachment = session.attachment.as_ref();
        let share = attachment
            .and_then(|it| it.local_reads.saturating_mul(100).checked_div(it.counts.reads));
        row.push(share.map_or_else(Cell::none, |percent| format!("{percent}%").into()));
        row
    })
}

/// The access of a session, as the suffix of an export name writes it.
fn access(session: &Session) -> String {
    match &session.writer_id {
        Some(id) if session.waiting => format!("single:{},waiting", human::visible(id)),
        Some(id) => format!("single:{}", human::visible(id)),
        None if session.single_writer => "single".to_owned(),
        None if session.read_only => "ro".to_owned(),
        None => "shared".to_owned(),
    }
}

/// Ends each session, and continues after a failure.
fn end(mut context: CommandContext, ids: &[String], shard: Option<u32>) -> Result<(), Failure> {
    Failure::for_each_name(ids, |id| {
        context.client.send(&requests::end_session(id, shard))?;
        context.out.print_message(&format!("{} ended", human::name(id)))
    })
}
