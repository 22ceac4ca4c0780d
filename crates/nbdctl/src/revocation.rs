//! Waits until all processes refuse a revoked certificate or token.

use nbd_api::access::{ProcessName, Revoked};
use nbd_service::stderr;

use crate::api::{Client, Reply, Request};
use crate::failure::{Failure, UNAVAILABLE};
use crate::human;

/// Each request waits for some seconds. Three outlast the time until a dead process counts as dead.
const ATTEMPTS: usize = 3;

/// Repeats `request` until all running processes confirm it, and names the silent ones.
pub(crate) fn send(client: &Client, request: &Request<Revoked>) -> Result<Reply<Revoked>, Failure> {
    let mut reply = client.send(request)?;
    for _ in 1..ATTEMPTS {
        // A failed repetition must not hide that the revocation is committed.
        if !reply.value()?.unconfirmed.is_empty() {
            reply = client.send(request).unwrap_or(reply);
        }
    }
    let Revoked { unconfirmed, silent, .. } = reply.value()?;
    if !silent.is_empty() {
        stderr::print_line(&format!(
            "warning: no answer from {}; a process loads the revocation at its first contact",
            names(&silent)
        ));
    }
    if unconfirmed.is_empty() {
        return Ok(reply);
    }
    let message = format!("the revocation is stored, but not confirmed by {}", names(&unconfirmed));
    Err(Failure::new(UNAVAILABLE, message).hint("check `nbdctl health`, and repeat this command"))
}

fn names(processes: &[ProcessName]) -> String {
    human::visible(&Vec::from_iter(processes.iter().map(ToString::to_string)).join(", "))
}
