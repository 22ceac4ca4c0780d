//! `nbdctl notify`: the receivers to which the cluster reports its problems.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use nbd_api::enrolment::Secret;
use nbd_api::receiver::{AddReceiver, PauseNotifications, Receiver, ReceiverFormat, Receivers};
use nbd_service::{HumanDuration, stderr};

use crate::api::{ApiFlags, requests};
use crate::commands::shard::optional;
use crate::failure::{FAILED, Failure};
use crate::human;
use crate::output::{Cell, Column, CommandContext, ListPrinter, Output};

/// More than the control API accepts as a URL, or as certificates.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(crate) const HELP: &str = "\
Examples:
  nbdctl notify add ops https://hooks.example/x
  nbdctl notify add chat --url-file slack.url --format slack
  nbdctl notify add mail smtp://mail.example --to ops@example.com
  nbdctl notify add alive https://ping.example/y --heartbeat 1m
  nbdctl notify test ops
  nbdctl notify list
  nbdctl notify pause 2h
  nbdctl notify rm ops

A problem is a reason or a warning of `nbdctl health`. It is sent once it has lasted 30 seconds,
again each day, and when it ends.";

/// Flags of `nbdctl notify`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Add a webhook or a mail server as a receiver.
    #[command(after_help = HELP, alias = "create")]
    Add(AddArgs),
    /// List the receivers, with their last deliveries.
    #[command(after_help = HELP, alias = "ls")]
    List,
    /// Send a test message. Fails unless the receiver accepts it.
    #[command(after_help = HELP)]
    Test {
        /// A name from `nbdctl notify list`.
        receiver: String,
    },
    /// Remove a receiver.
    #[command(after_help = HELP, aliases = ["remove", "delete"])]
    Rm {
        /// A name from `nbdctl notify list`.
        receiver: String,
    },
    /// Report no problems for a time. Heartbeats go on.
    #[command(after_help = HELP)]
    Pause {
        /// Such as 2h, and at most 7d. 0 ends the pause.
        #[arg(value_parser = seconds)]
        time: u64,
    },
}

#[derive(Debug, clap::Args)]
struct AddArgs {
    /// A name for the receiver.
    receiver: String,
    /// A URL with the scheme https, http, smtp or smtps. It may have a user and a password.
    #[arg(required_unless_present = "url_file", value_name = "URL")]
    target: Option<String>,
    /// Read the URL from this file, which keeps it off the command line. - is standard input.
    #[arg(long, conflicts_with = "target", value_name = "FILE")]
    url_file: Option<PathBuf>,
    /// The form of a webhook's messages: json (the default), slack or ntfy.
    #[arg(long = "format", value_name = "FORM", value_parser = message_format)]
    message_format: Option<ReceiverFormat>,
    /// A recipient of mail. Can be repeated.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    to: Vec<String>,
    /// The sender of mail. Default: the URL's user if that is an address, or the first recipient.
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// Send a request at this interval, and no problems. For a service that notices silence.
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    heartbeat: Option<u64>,
    /// Also trust the certificates in this PEM file: a private CA, or the server's own certificate.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

fn message_format(text: &str) -> Result<ReceiverFormat, &'static str> {
    let found = ReceiverFormat::ALL.into_iter().find(|format| format.as_str() == text);
    found.ok_or("expected json, slack, ntfy or mail")
}

fn seconds(text: &str) -> Result<u64, String> {
    if text == "0" {
        return Ok(0);
    }
    let time = text.parse::<HumanDuration>().map_err(|error| error.to_string())?.get();
    if time.subsec_nanos() == 0 { Ok(time.as_secs()) } else { Err("expected whole seconds".into()) }
}

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    match args.command {
        Command::Add(args) => add(context, args),
        Command::List => list(context),
        Command::Test { receiver } => test(context, &receiver),
        Command::Rm { receiver } => {
            context.client.send(&requests::remove_receiver(&receiver))?;
            context.out.print_message(&format!("receiver {} removed", human::name(&receiver)))
        }
        Command::Pause { time } => {
            let request = requests::pause_notifications(&PauseNotifications { seconds: time });
            context.show(&request, |_, all| pause_line(all) + "\n")
        }
    }
}

fn add(mut context: CommandContext, args: AddArgs) -> Result<(), Failure> {
    let url = match &args.url_file {
        Some(file) => read_text(file).map_err(|error| {
            Failure::usage(format!("cannot read the URL from {}: {error}", file.display()))
        })?,
        None => args.target.unwrap_or_default(),
    };
    let request = requests::add_receiver(&AddReceiver {
        name: args.receiver,
        url: Secret(url),
        format: args.message_format,
        to: args.to,
        from: args.from,
        heartbeat_seconds: args.heartbeat,
        ca_certificates: args.ca_file.as_deref().map(read_certificates).transpose()?,
    });
    context.show(&request, |_, receiver| {
        let name = human::visible(&receiver.name);
        format!("receiver {name} added; try it with `nbdctl notify test {name}`\n")
    })
}

/// A server's file may also have its key, which must stay here.
fn read_certificates(file: &Path) -> Result<String, Failure> {
    let unusable =
        |why: String| Failure::usage(format!("cannot use the CA file {}: {why}", file.display()));
    let text = read_text(file).map_err(|error| unusable(error.to_string()))?;
    let mut blocks = nbd_tls::pem::blocks(&text).map_err(|error| unusable(error.to_string()))?;
    blocks.retain(|block| block.starts_with("-----BEGIN CERTIFICATE-----"));
    if blocks.is_empty() {
        return Err(unusable("it has no certificate in PEM".to_owned()));
    }
    Ok(blocks.concat())
}

fn read_text(file: &Path) -> io::Result<String> {
    let text = if file == Path::new("-") {
        io::read_to_string(io::stdin().take(FILE_BYTES_MAX))?
    } else {
        io::read_to_string(File::open(file)?.take(FILE_BYTES_MAX))?
    };
    Ok(text.trim_start_matches('\u{feff}').trim().to_owned())
}

fn list(mut context: CommandContext) -> Result<(), Failure> {
    let all = context.client.ask(&requests::receivers())?;
    if all.paused_until.is_some() {
        stderr::print_line(&pause_line(&all));
    }
    if context.out.is_json() {
        let mut list = ListPrinter::new(&mut context.out, Vec::new());
        list.json(all.items.iter().map(|receiver| serde_json::json!(receiver)))?;
        return list.end();
    }
    let columns = ["NAME", "FORMAT", "SERVER", "TO", "HEARTBEAT", "DELIVERY"].map(Column::left);
    let rows = all.items.iter().map(|receiver| row(&context.out, receiver)).collect();
    context.out.print_rows(columns.into(), rows)
}

fn row(out: &Output, receiver: &Receiver) -> Vec<Cell> {
    let to = (!receiver.to.is_empty()).then(|| receiver.to.join(","));
    let interval = |seconds| HumanDuration::new(Duration::from_secs(seconds)).to_string();
    let delivery = receiver.last_delivery.as_ref().map(|delivery| {
        let age = human::age(out.now, delivery.time);
        match &delivery.error {
            Some(error) => format!("failed {age} ago: {error}"),
            None => format!("ok {age} ago"),
        }
    });
    vec![
        human::visible(&receiver.name).into(),
        receiver.format.as_str().into(),
        human::visible(&receiver.server).into(),
        optional(to.as_deref()),
        optional(receiver.heartbeat_seconds.map(interval).as_deref()),
        human::visible(delivery.as_deref().unwrap_or("never")).into(),
    ]
}

fn test(mut context: CommandContext, name: &str) -> Result<(), Failure> {
    let reply = context.client.send(&requests::test_receiver(name))?;
    let name = human::name(name);
    if let Some(error) = reply.value()?.error {
        return Err(Failure::new(FAILED, format!("the test of receiver {name} failed: {error}")));
    }
    context.out.print_response(&reply, |_, _| format!("receiver {name} has accepted the message\n"))
}

fn pause_line(all: &Receivers) -> String {
    match all.paused_until {
        Some(end) => format!("notifications are paused until {end:.0}"),
        None => "notifications are not paused".to_owned(),
    }
}
