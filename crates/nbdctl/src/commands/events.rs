//! `nbdctl events`: shows what has happened, oldest first.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::builder::PossibleValuesParser;
use nbd_api::{Event, Timestamp};
use nbd_rpc::history::EVENT_KINDS;
use nbd_service::stderr;

use crate::api::{ApiFlags, Client, requests};
use crate::failure::{Failure, NOT_FOUND, UNAVAILABLE};
use crate::human;
use crate::output::{Cell, Column, CommandContext, ListPrinter, Style};

/// Without `--since` and `--limit`, this many events are shown.
const DEFAULT_LIMIT: u64 = 100;

const PAGE_EVENTS: u64 = 1000;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An event can appear this much later than its time: a node is down since its last answer.
const LATE_MAX: Duration = Duration::from_secs(60);

/// The events of a silent node are awaited for this long.
const SILENCE_MAX: Duration = Duration::from_secs(3600);

pub(crate) const HELP: &str = "\
Examples:
  nbdctl events --since 12h
  nbdctl events --volume db
  nbdctl events --follow --output json | jq 'select(.warning)'

Times are UTC. The command needs no majority, and each node keeps its last 10,000 events. With
--follow, JSON has one event on each line.";

/// Flags of `nbdctl events`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Keep showing new events.
    #[arg(long, short, alias = "watch")]
    follow: bool,
    /// Show only the events of volumes with this name.
    #[arg(long, value_name = "NAME")]
    volume: Option<String>,
    /// Show only the events about this node.
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Show only events of this kind, such as node_down. Can be repeated.
    #[arg(long, value_name = "KIND", hide_possible_values = true)]
    #[arg(value_parser = PossibleValuesParser::new(EVENT_KINDS.iter().copied()))]
    kind: Vec<String>,
    /// Begin this long ago, such as 2h, or at a time such as 2026-01-31 (the start of that day) or
    /// 2026-01-31T22:00. The default zone is UTC.
    #[arg(long, value_name = "TIME", value_parser = since)]
    since: Option<Timestamp>,
    /// Show only this many of the newest events. Default: 100, or all with --since.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

fn since(text: &str) -> Result<Timestamp, String> {
    let period = human::parse_time(text, Timestamp::now());
    period.map(|period| *period.start()).ok_or_else(|| {
        "expected a duration such as 2h, or a time such as 2026-01-31 or 2026-01-31T22:00".into()
    })
}

fn earlier(time: Timestamp, by: Duration) -> Timestamp {
    time.checked_sub(by).unwrap_or_default().max(Timestamp::UNIX_EPOCH)
}

impl Args {
    /// The newest `limit` events from `since` on, oldest first, and the nodes that do not answer.
    fn fetch(
        &self,
        client: &Client,
        since: Option<Timestamp>,
        limit: u64,
    ) -> Result<(Vec<Event>, Vec<String>), Failure> {
        let (volume, node) = (self.volume.as_deref(), self.node.as_deref());
        let filter = requests::EventFilter { kinds: &self.kind, volume, node, since };
        let (mut events, mut cursor) = (Vec::new(), None::<String>);
        loop {
            let wanted = limit.saturating_sub(events.len() as u64).min(PAGE_EVENTS);
            let page = client.ask(&requests::events(filter, wanted, cursor.as_deref()))?;
            cursor = page.next.filter(|_| !page.items.is_empty());
            events.extend(page.items);
            if cursor.is_none() || events.len() as u64 >= limit {
                events.reverse();
                return Ok((events, page.missing_nodes));
            }
        }
    }
}

fn row(event: &Event) -> Vec<Cell> {
    let optional = |text: Option<&str>| text.map_or_else(Cell::none, |it| human::name(it).into());
    vec![
        format!("{:.0}", event.time).into(),
        Cell::new(
            human::visible(&event.kind),
            if event.warning { Style::Warn } else { Style::Plain },
        ),
        optional(event.volume.as_deref()),
        optional(event.user.as_deref()),
        human::visible(&event.message).into(),
    ]
}

pub(crate) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let CommandContext { client, mut out } = CommandContext::new(api_flags)?;
    let limit = args.limit.or_else(|| args.since.map(|_| u64::MAX)).unwrap_or(DEFAULT_LIMIT);
    let (events, missing) = args.fetch(&client, args.since, limit)?;
    if !missing.is_empty() {
        let nodes = human::visible(&missing.join(", "));
        stderr::print_line(&format!(
            "note: no answer from {nodes}; other nodes have copies of most events"
        ));
    }
    // A removed node still has events, so an unknown name is no error.
    if let Some(node) = args.node.as_deref().filter(|_| events.is_empty())
        && client.send(&requests::node(node)).is_err_and(|failure| failure.code() == NOT_FOUND)
    {
        let node = human::name(node);
        stderr::print_line(&format!("note: there is no node {node}; see `nbdctl node list`"));
    }
    let is_json = out.is_json();
    let columns = ["TIME", "KIND", "VOLUME", "USER", "MESSAGE"].map(Column::left);
    let mut list = ListPrinter::new(&mut out, columns.into());
    let mut print = |events: &[Event]| {
        let json = || {
            events
                .iter()
                .map(serde_json::to_string)
                .collect::<Result<Vec<_>, _>>()
                .context("encode an event")
        };
        match (is_json, args.follow) {
            (true, true) => list.json_lines(json()?),
            (true, false) => list.json(json()?),
            (false, _) => list.rows(events.iter().map(row).collect()),
        }
    };
    print(&events)?;
    if !args.follow {
        return list.end();
    }
    // What --limit has left out stays out.
    let floor =
        events.first().filter(|_| events.len() as u64 >= limit).map(|it| it.time).max(args.since);
    let mut shown = BTreeMap::from_iter(events.into_iter().map(|event| (event.id, event.time)));
    // The clock of this machine may be ahead of the cluster's, so the newest event tells the time.
    let mut newest = (shown.values().max().copied().unwrap_or_default(), Instant::now());
    let mut since = Some(earlier(newest.0.min(Timestamp::now()), LATE_MAX)).max(floor);
    let mut is_silent = false;
    loop {
        thread::sleep(POLL_INTERVAL);
        match args.fetch(&client, since, u64::MAX) {
            Ok((mut events, missing)) => {
                events.retain(|event| shown.insert(event.id.clone(), event.time).is_none());
                if let Some(event) = events.last().filter(|event| event.time > newest.0) {
                    newest = (event.time, Instant::now());
                }
                let now = newest.0.checked_add(newest.1.elapsed()).unwrap_or(newest.0);
                let late = if missing.is_empty() { LATE_MAX } else { SILENCE_MAX };
                since = since.max(Some(earlier(now.min(Timestamp::now()), late)));
                shown.retain(|_, time| Some(*time) >= since);
                is_silent = false;
                print(&events)?;
            }
            Err(failure) if failure.code() == UNAVAILABLE => {
                if !std::mem::replace(&mut is_silent, true) {
                    stderr::print_line(&format!(
                        "warning: {}; trying again",
                        failure.without_notes()
                    ));
                }
            }
            Err(failure) => return Err(failure),
        }
    }
}
