//! `nbdctl node ok-to-stop` and `nbdctl node drain`.

use std::thread;
use std::time::{Duration, Instant};

use nbd_api::{StopBlocker, StopCheck};
use nbd_service::stderr;

use crate::api::{Client, Request, WaitFlags, requests};
use crate::commands::operation;
use crate::failure::{CONFLICT, Failure, NOT_FOUND};
use crate::output::{CommandContext, Output};
use crate::{human, shell};

/// How long a drain repeats a failed check. A new leader has not yet heard from all voters.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Delay between these checks.
const SETTLE_INTERVAL: Duration = Duration::from_millis(200);

pub(super) const CHECK_HELP: &str = "\
Examples:
  nbdctl node ok-to-stop nbd-1-1 --wait && systemctl stop nbd-replica@nbd-1-1
  nbdctl node ok-to-stop nbd-1-1 nbd-2-1         # two nodes of one machine

If a shard would lack a majority of healthy, caught-up voters, the exit code is 3.";

pub(super) const DRAIN_HELP: &str = "\
Examples:
  nbdctl node drain nbd-1-1 --wait
  nbdctl node uncordon nbd-1-1                   # after maintenance

The command ends with a check of the node's shards. If an unhealthy replica makes the stop unsafe,
the exit code is 3, and the node stays cordoned. A healthy shard with one or two voters causes only
a warning.";

/// Prints whether `nodes` can be stopped together. The exit code reflects the result.
pub(super) fn check(
    mut context: CommandContext,
    nodes: &[String],
    wait: WaitFlags,
) -> Result<(), Failure> {
    let response = wait.send(&context.client, &requests::ok_to_stop(nodes), |check| {
        check.blockers.into_iter().next().filter(|_| !check.ok).map(|blocker| blocker.reason)
    })?;
    let check = response.value()?;
    let printed = context.out.print_response(&response, check_text);
    // A closed output counts as success, which must not hide the refusal.
    if check.ok { printed } else { Err(Failure::silent(CONFLICT)) }
}

/// Drains `node`, and fails if an unhealthy replica makes it unsafe to stop.
pub(super) fn drain(mut context: CommandContext, node: &str, wait: bool) -> Result<(), Failure> {
    let response = context.client.send(&requests::drain_node(node))?;
    let request = requests::ok_to_stop(&[node.to_owned()]);
    // The drain of a shard's only voter never ends, because no other replica can lead.
    let is_endless = || {
        let check = context.client.ask(&request);
        check.is_ok_and(|check| check.blockers.iter().any(|blocker| blocker.all_voters))
    };
    let wait = wait && !is_endless();
    match operation::report_started(&mut context, &response, wait) {
        // A closed output has the exit code 0, and must not skip the check.
        Err(failure) if failure.code() != 0 => return Err(failure),
        _ => {}
    }
    let check = match settled_check(&context.client, &request) {
        Err(failure) if failure.code() == NOT_FOUND => {
            stderr::print_line(
                "warning: this control API cannot check whether the node is safe to stop; \
                 run `nbdctl health` first",
            );
            return Ok(());
        }
        check => check?,
    };
    let uncordon = shell::nbdctl("node uncordon", &[node]);
    let node = human::visible(node);
    let hosted = check.blockers.into_iter().filter(|blocker| blocker.hosted);
    let (failing, small): (Vec<_>, Vec<_>) = hosted.partition(StopBlocker::fails_drain);
    for StopBlocker { reason, .. } in &small {
        stderr::print_line(&format!("warning: without {node}, {}", human::visible(reason)));
    }
    if failing.is_empty() {
        return Ok(());
    }
    let failure = Failure::new(CONFLICT, format!("node {node} is not safe to stop"));
    let failure = failing.into_iter().fold(failure, |all, it| all.note(it.reason));
    Err(failure.hint(format!("the node stays cordoned until `{uncordon}`")))
}

fn settled_check(client: &Client, request: &Request<StopCheck>) -> Result<StopCheck, Failure> {
    let started_at = Instant::now();
    loop {
        let check = client.ask(request)?;
        if !check.blockers.iter().any(StopBlocker::fails_drain)
            || started_at.elapsed() >= SETTLE_TIME
        {
            return Ok(check);
        }
        thread::sleep(SETTLE_INTERVAL);
    }
}

fn check_text(_: &Output, check: &StopCheck) -> String {
    let nodes = human::visible(&check.nodes.join(", "));
    if check.ok {
        return format!("ok to stop {nodes}: every shard keeps a healthy majority\n");
    }
    let reasons = check.blockers.iter().map(|blocker| human::visible(&blocker.reason) + "\n");
    format!("not ok to stop {nodes}\n{}", reasons.collect::<String>())
}
