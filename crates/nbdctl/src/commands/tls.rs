//! `nbdctl tls`: shows which processes and clients use TLS.

use clap::Subcommand;
use nbd_api::{PlainClient, PlainConnections, ProcessKind, Timestamp, TlsProcess, TlsStatus};

use crate::api::{ApiFlags, requests};
use crate::commands::up;
use crate::failure::{Failure, UNAVAILABLE};
use crate::human;
use crate::output::{Cell, Column, CommandContext, Output, check_complete};

/// Flags of `nbdctl tls`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the TLS policy and the certificate of each process, and the clients and connections
    /// that do not use TLS.
    #[command(after_help = HELP)]
    Status,
}

pub(crate) const HELP: &str = "\
Examples:
  nbdctl tls status
  nbdctl tls status --output json | jq '.plain_connections'

CLIENTS, NODES and HTTP are the values in the policy.toml of each process.
A load balancer without a TLS directory appears only as a plain connection to the nodes.";

pub(crate) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let Command::Status = args.command;
    let mut context = CommandContext::new(api_flags)?;
    let response = context.client.send(&requests::tls_status())?;
    context.out.print_response(&response, describe)?;
    let status = response.value()?;
    if let Some(TlsProcess { name, error: Some(error), .. }) =
        status.processes.iter().find(|process| process.error.is_some())
    {
        let (name, error) = (human::visible(name), human::visible(error));
        let message = format!("the list is incomplete: node {name} does not answer: {error}");
        return Err(Failure::new(UNAVAILABLE, message).hint("run `nbdctl health` for details"));
    }
    check_complete(&status.missing_shards)
}

fn describe(out: &Output, status: &TlsStatus) -> String {
    let table = |headers: &[&'static str], rows| {
        out.table(headers.iter().copied().map(Column::left).collect(), rows)
    };
    let rows = status.processes.iter().map(|process| process_row(out.now, process));
    let headers = ["PROCESS", "KIND", "CLIENTS", "NODES", "HTTP", "CERTIFICATE"];
    let mut parts = vec![table(&headers, rows.collect())];
    if !status.plain_connections.is_empty() {
        let rows = status.plain_connections.iter().map(connection_row).collect();
        let table = table(&["FROM", "TO", "COUNT", "REASON"], rows);
        parts.push(format!("Plain connections:\n{table}"));
    }
    if !status.plain_clients.is_empty() {
        let rows = status.plain_clients.iter().map(client_row).collect();
        let table = table(&["SESSION", "VOLUME", "CLIENT", "VIA"], rows);
        let more = if status.more_plain_clients { "and more\n" } else { "" };
        parts.push(format!("Plain clients:\n{table}{more}"));
    }
    parts.extend(verdict(status).map(|verdict| format!("{verdict}\n")));
    parts.join("\n")
}

fn process_row(now: Timestamp, process: &TlsProcess) -> Vec<Cell> {
    let kind = match process.kind {
        ProcessKind::Node => "node",
        ProcessKind::Balancer => "load balancer",
        ProcessKind::Control => "control API",
    };
    let mut row = vec![text(&process.name), text(kind)];
    let Some(tls) = &process.tls else {
        let why = if process.error.is_some() { "no answer" } else { "none" };
        row.extend([Cell::none(), Cell::none(), Cell::none(), text(why)]);
        return row;
    };
    let expiry = tls.expires.map_or_else(Cell::none, |expires| {
        let verb = if expires <= now { "expired" } else { "expires" };
        format!("{verb} {}", expires.strftime("%Y-%m-%d")).into()
    });
    row.extend([text(&tls.clients), text(&tls.nodes), text(&tls.http), expiry]);
    row
}

fn connection_row(plain: &PlainConnections) -> Vec<Cell> {
    let PlainConnections { process, incoming, peer, count, reason } = plain;
    let (from, to) = if *incoming { (peer, process) } else { (process, peer) };
    vec![text(from), text(to), Cell::number((*count).into()), text(reason)]
}

fn client_row(PlainClient { session, volume, client, via }: &PlainClient) -> Vec<Cell> {
    vec![text(session), human::name(volume).into(), text(client), text(via)]
}

fn text(text: &str) -> Cell {
    human::visible(text).into()
}

/// Says whether the operator can require TLS. `None` if the status is incomplete.
fn verdict(status: &TlsStatus) -> Option<&'static str> {
    let TlsStatus { processes, plain_connections, plain_clients, missing_shards, .. } = status;
    if !missing_shards.is_empty() || processes.iter().any(|process| process.error.is_some()) {
        return None;
    }
    let settings = || processes.iter().filter_map(|process| process.tls.as_ref());
    Some(if looks_like_up(processes) {
        "Only the load balancer has a TLS directory, as under `nbdctl up`.\n\
         There, only NBD clients can use TLS. Connections between processes stay on the machine."
    } else if settings().count() < processes.len() {
        "Not every process has a TLS directory. Start each one with --tls."
    } else if !plain_connections.is_empty() {
        "Not every connection between processes uses TLS. Do not require TLS for nodes yet."
    } else if !plain_clients.is_empty() {
        "All connections between processes use TLS, but not all clients do."
    } else if settings().all(|tls| tls.clients == "require" && tls.nodes == "require") {
        "All processes require TLS from clients and from each other."
    } else {
        "All clients and connections use TLS. You can set \"require\" in each policy.toml."
    })
}

/// Whether TLS is set up as by `nbdctl up`, whose user cannot pass `--tls` to the processes.
fn looks_like_up(processes: &[TlsProcess]) -> bool {
    let mut with_tls = processes.iter().filter(|process| process.tls.is_some()).peekable();
    with_tls.peek().is_some() && with_tls.all(|process| process.name == up::BALANCER_NAME)
}
