//! `nbdctl top`: shows the live activity of volumes and shards.
//!
//! - `sample`: computes rates from two samples of the counters. Pure.
//! - `view`: renders the screen and handles keys. Pure.
//! - `screen`: puts the terminal into raw mode, and always restores it.

mod sample;
mod screen;
mod view;

use std::io::{IsTerminal as _, stdin, stdout};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use nbd_api::Page;
use nbd_service::HumanDuration;

use self::sample::{Rates, Sample, VolumeSort};
use self::screen::{Screen, ScreenEvent};
use self::view::{KeyEffect, View};
use crate::api::{ApiFlags, Client, ListScope, requests};
use crate::failure::Failure;
use crate::output::{CommandContext, check_complete};

/// The shortest refresh interval.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Flags of `nbdctl top`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The refresh interval, at least 100ms.
    #[arg(long, short, default_value = "1s", value_name = "TIME", value_parser = interval)]
    interval: HumanDuration,

    /// Sort volumes by this property, largest first.
    #[arg(long, default_value = "iops", value_name = "ORDER")]
    sort: VolumeSort,

    /// Measure one interval, print the tables and exit. This is the default without a terminal.
    #[arg(long)]
    once: bool,
}

pub(crate) const HELP: &str = "\
Examples:
  nbdctl top
  nbdctl top --sort latency --interval 5s
  nbdctl top --once --output json > activity.json    # raw counters, not rates

Keys: i, b, l, s, n  sort by IOPS, bandwidth, latency, sessions, name
      r              reverse the order
      up, down, page up, page down, home, end  scroll
      + -            lengthen or shorten the interval
      p              pause
      q, Ctrl-C      quit

IOPS are reads and writes per second. LAT is the mean time of a request at the leader, including
waits within the shard. P50 and P99 are percentiles of this time over the last 10 to 20 seconds. LAG
is the number of log entries that the slowest live replica is behind. SNAP-USED is the space that
only the snapshots of a volume take up. The reads of a snapshot have a row VOLUME@NAME.";

fn interval(text: &str) -> Result<HumanDuration, String> {
    let interval: HumanDuration = text.parse().map_err(|error| format!("{error}"))?;
    match interval.get() >= INTERVAL_MIN {
        true => Ok(interval),
        false => Err("the minimum is 100ms".to_owned()),
    }
}

/// Prints the tables once, or refreshes them until the user quits.
pub(crate) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let context = CommandContext::new(api_flags)?;
    if context.out.is_json() {
        return activity(context);
    }
    if args.once || !stdout().is_terminal() || !stdin().is_terminal() {
        return once(args, context);
    }
    live(args, context)
}

fn activity(mut context: CommandContext) -> Result<(), Failure> {
    context.list(&requests::shard_activity(), ListScope::Unpaged, Vec::new(), |_, _| Vec::new())
}

fn once(args: &Args, mut context: CommandContext) -> Result<(), Failure> {
    let (first, _) = fetch_sample(&context.client)?;
    let next = first.at + args.interval.get();
    thread::sleep(next.saturating_duration_since(Instant::now()));
    let (second, missing) = fetch_sample(&context.client)?;
    let mut rates = Rates::between(&first, &second);
    rates.sort(args.sort, false);
    let (shards, volumes) = view::tables(&rates);
    let [shards, volumes] =
        [shards, volumes].map(|(columns, rows)| context.out.table(columns, rows));
    let cluster = view::cluster_line(&rates).map(|line| format!("\n{line}\n")).unwrap_or_default();
    context.out.print(&format!("{shards}\n{volumes}{cluster}"))?;
    check_complete(&missing)
}

/// Fetches the current counters. Also returns the shards that did not answer.
fn fetch_sample(client: &Client) -> Result<(Sample, Vec<u32>), Failure> {
    let Page { items: activities, missing_shards: mut missing, .. } =
        client.collect(&requests::shard_activity(), ListScope::Unpaged)?;
    let at = Instant::now();
    let Page { items: shards, missing_shards, .. } =
        client.collect(&requests::shards(), ListScope::Unpaged)?;
    missing.extend(missing_shards);
    missing.sort_unstable();
    missing.dedup();
    // An earlier control API reports no percentiles, and lacks the route. A missing shard would
    // delay the answer.
    let has_sum = activities.len() > 1
        && missing.is_empty()
        && activities.iter().all(|activity| activity.recent.is_some());
    let sum = has_sum.then(|| client.ask(&requests::cluster_activity()));
    let cluster = sum.and_then(|sum| sum.ok()?.recent);
    Ok((Sample { at, activities, shards, cluster }, missing))
}

fn live(args: &Args, context: CommandContext) -> Result<(), Failure> {
    let mut view = View::new(context.client.settings().server.to_string(), args.sort);
    view.interval = args.interval.get();
    // Fetch before switching screens, so that an immediate failure prints a normal error.
    let (mut last, _) = fetch_sample(&context.client)?;
    view.shards_only(&last);
    let screen = Screen::take()?;
    let (refresh, refreshes) = mpsc::sync_channel::<()>(1);
    let events = screen.events();
    let client = context.client;
    // Fetch on another thread, so that a slow response does not delay key presses.
    thread::Builder::new().name("look".to_owned()).spawn(move || {
        for () in refreshes {
            if events.send(ScreenEvent::Sampled(Box::new(fetch_sample(&client)))).is_err() {
                break;
            }
        }
    })?;
    let mut next = last.at + view.interval;
    let mut waiting = false;
    screen.draw(&mut view)?;
    loop {
        let now = Instant::now();
        if now >= next && !waiting && !view.paused {
            waiting = refresh.try_send(()).is_ok();
            next = now + view.interval;
        }
        let pause = next.saturating_duration_since(now).max(INTERVAL_MIN / 10);
        match screen.next(pause) {
            Ok(ScreenEvent::Sampled(result)) => {
                waiting = false;
                match *result {
                    Ok((sample, missing)) => {
                        view.update(Rates::between(&last, &sample), &missing);
                        last = sample;
                    }
                    Err(failure) => view.fail(failure.lines().next().unwrap_or_default()),
                }
            }
            Ok(ScreenEvent::Key(key)) => match view.press(key) {
                KeyEffect::Redraw => {}
                KeyEffect::IntervalChanged => next = Instant::now() + view.interval,
                KeyEffect::Nothing => continue,
                KeyEffect::Quit => return screen.restore(),
                KeyEffect::Suspend => screen.suspend()?,
            },
            Ok(ScreenEvent::Resized) => {}
            Ok(ScreenEvent::Signal(number)) => {
                screen.restore()?;
                // Shells use this exit code for a process that a signal killed.
                return Err(Failure::silent(128 + number));
            }
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => return screen.restore(),
        }
        screen.draw(&mut view)?;
    }
}
