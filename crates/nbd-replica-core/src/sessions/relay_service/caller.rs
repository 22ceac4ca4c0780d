//! Compares the hello of a relay with the certificate of its sender.

use std::time::Instant;

use nbd_relay::Hello;
use nbd_rpc::{CallRefusal, Credentials};
use tracing::warn;
use xxhash_rust::xxh3::xxh3_64;

use super::{RelayEnd, Shared};
use crate::group::handle::GroupHandle;

/// The number by which sessions name the node that owns them.
pub fn owner_number(node: &str) -> u64 {
    xxh3_64(node.as_bytes())
}

/// Refuses and logs a caller that may not send `hello`.
pub(super) fn admit(
    shared: &Shared,
    caller: &Credentials,
    group: &GroupHandle,
    hello: &Hello,
) -> Result<(), RelayEnd> {
    check(caller, group, hello).map_err(|refusal| {
        if shared.refusals.lock().is_due(&refusal.to_string(), Instant::now()) {
            warn!(why = %refusal, "relay refused");
        }
        RelayEnd::closed(refusal)
    })
}

fn check(caller: &Credentials, group: &GroupHandle, hello: &Hello) -> Result<(), CallRefusal> {
    caller.check_relay()?;
    // A member forwards the relays of other front ends, after it has made this check itself.
    if !caller.is_verified() || group.has_member(caller) {
        return Ok(());
    }
    if caller.node().is_some() {
        caller.check_node(&hello.caller.via)?;
        if hello.owner.node != owner_number(&hello.caller.via) {
            return Err(CallRefusal::Malformed("the session's owner is not the calling node"));
        }
        return Ok(());
    }
    // Load balancers share one certificate and choose their names, but none may pose as a member.
    let members = group.reader().replicas();
    let owner = members.iter().find(|it| owner_number(it.node.as_str()) == hello.owner.node);
    owner.map_or(Ok(()), |member| caller.check_node(member.node.as_str()))
}
