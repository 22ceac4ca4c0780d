//! `nbdctl ca rotate`: asks for each step of a change of the CA.
//!
//! The cluster stores the step, so a repeated command continues where the last one ended.

use std::thread;
use std::time::{Duration, Instant};

use nbd_api::access::{RotateCa, Rotation, RotationStep};
use nbd_api_client::Unreadable;
use nbd_service::stderr;

use super::flags::Rotate;
use crate::api::{Client, requests};
use crate::failure::{Failure, NOT_ALLOWED, UNAVAILABLE};
use crate::human;
use crate::output::Output;

/// Each request makes the control API ask all processes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The least time of a step before `--force` applies. Each running holder asks twice within it.
const FORCE_AFTER_MIN: Duration = Duration::from_secs(60);

const CONTINUE_HINT: &str = "`nbdctl ca rotate` continues; until it ends, the old CA stays valid";

pub(super) fn run(flags: &Rotate, client: &Client, out: &mut Output) -> Result<(), Failure> {
    let cas = client.ask(&requests::list_certificates())?.cas;
    let mut request = RotateCa { from: cas.first().ok_or(Unreadable)?.id.clone(), force: None };
    let patience =
        flags.timeout.get().max(if flags.force { FORCE_AFTER_MIN } else { Duration::ZERO });
    let mut reply = client.send(&requests::rotate_ca(&request))?;
    let mut shown = Rotation { step: RotationStep::None, missing: Vec::new() };
    let mut waiting_since = Instant::now();
    loop {
        let rotation: Rotation = reply.value()?;
        if rotation.step == RotationStep::None && rotation.missing.is_empty() {
            if cas.len() > 1 {
                stderr::print_line(
                    "warning: this command has finished a change of the CA that began earlier. If \
                     a machine was stolen in between, it has the new key: run `nbdctl ca rotate` \
                     once more",
                );
            }
            let text = "The cluster has a new CA, and no longer trusts the old one.\n";
            return out.print_response(&reply, |_, _| text.to_owned());
        }
        if rotation.step != shown.step {
            stderr::print_line(title(rotation.step));
            (waiting_since, request.force) = (Instant::now(), None);
        }
        let missing = human::visible(&rotation.missing.join(", "));
        if !missing.is_empty() && waiting_since.elapsed() >= patience {
            if !flags.force || request.force.is_some() {
                return Err(timed_out(&missing, flags));
            }
            stderr::print_line(&format!("warning: going on without {missing}"));
            stderr::print_line("hint: each needs a new invitation, made with --replace");
            (waiting_since, request.force) = (Instant::now(), Some(rotation.step));
        } else if !missing.is_empty() && rotation != shown {
            stderr::print_line(&format!("waiting for {missing}"));
        }
        shown = rotation;
        let asked_at = Instant::now();
        reply = loop {
            thread::sleep(POLL_INTERVAL);
            match client.send(&requests::rotate_ca(&request)) {
                Ok(reply) => break reply,
                Err(failure) if may_pass(&failure) && asked_at.elapsed() < patience => {}
                Err(failure) => return Err(failure.hint(CONTINUE_HINT)),
            }
        };
    }
}

/// A handshake can fail for a moment while both sides replace their files.
const fn may_pass(failure: &Failure) -> bool {
    matches!(failure.code(), UNAVAILABLE | NOT_ALLOWED)
}

const fn title(step: RotationStep) -> &'static str {
    match step {
        RotationStep::Trust => "step 1 of 3: the processes learn the next CA",
        RotationStep::Clients => "step 2 of 3: the clients get new certificates",
        RotationStep::Processes => "step 3 of 3: the processes get new certificates",
        RotationStep::None => "the old CA is retired",
    }
}

fn timed_out(missing: &str, flags: &Rotate) -> Failure {
    let failure = Failure::new(UNAVAILABLE, format!("the change of the CA waits for {missing}"))
        .hint("start the missing machines; on a client without nbd-attach, run `nbdctl health`")
        .hint("for a name from `ca issue`, run `nbdctl ca renew NAME` where it was issued")
        .hint(CONTINUE_HINT);
    if flags.force { failure } else { failure.hint("--force gives up those that are missing") }
}
