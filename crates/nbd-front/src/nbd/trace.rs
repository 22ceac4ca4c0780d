//! Selects the requests to trace, and creates the front end's spans.
//!
//! ```text
//!  NBD write                      the front end: a node or a load balancer
//!  ├─ decode                      header to last payload byte
//!  └─ lead write                  the leader's part: see `group::trace` in nbd-replica-core
//! ```

use std::time::Instant;

use nbd_model::{ShardId, VolumeId};
use nbd_proto::{Command, CommandKind};
use nbd_service::trace::{Context, Kind, Sampler, Span, Tracer, time_of};

use super::in_flight::InFlight;
use crate::limits::TRACED_MAX;
use crate::shard_client::SessionClient;

/// The tracing state of one connection.
pub(super) struct RequestTraces {
    sampler: Sampler,
    /// The root span of a sampled request that is decoded but not started yet.
    root: Option<Span>,
    /// The attachment's change count when the spans were last updated.
    seen_changes: u64,
}

impl RequestTraces {
    pub(super) fn new(tracer: &Tracer, client: &SessionClient) -> Self {
        Self { sampler: tracer.sampler(), root: None, seen_changes: client.status().changes() }
    }

    /// Traces the next `requests` requests on an operator's demand, up to [`TRACED_MAX`].
    pub(super) fn trace_next(&mut self, requests: u32) {
        self.sampler.force_next(requests.min(TRACED_MAX));
    }

    /// Starts a root span if the sampler selects the request that was just decoded.
    pub(super) fn sample(&mut self, tracer: &Tracer, command: &Command, client: &SessionClient) {
        if self.sampler.take() {
            self.root = root(tracer, command, client.shard().id(), client.volume());
        }
    }

    /// Takes the span that [`Self::sample`] started, if any.
    pub(super) const fn take_root(&mut self) -> Option<Span> {
        self.root.take()
    }

    /// Adds an event to each traced request if the session has lost its leader or was resumed.
    pub(super) fn record_leader_change(
        &mut self,
        client: &SessionClient,
        in_flight: &mut InFlight,
    ) {
        let status = client.status();
        if status.changes() == self.seen_changes {
            return;
        }
        self.seen_changes = status.changes();
        let node = status.leader().map(|leader| leader.node.to_string());
        let epoch = i64::from(client.epoch().0);
        for span in in_flight.traces() {
            match &node {
                Some(node) => span.event(
                    "resumed",
                    [
                        ("cinderblock.node", node.clone().into()),
                        ("cinderblock.epoch", epoch.into()),
                    ],
                ),
                None => span.event("leader lost", [("cinderblock.epoch", epoch.into())]),
            }
        }
    }
}

/// Converts a number to an attribute value, saturating.
fn number(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Starts the root span of a request that was just decoded.
#[cold]
fn root(tracer: &Tracer, command: &Command, shard: ShardId, volume: VolumeId) -> Option<Span> {
    let name = match command.kind() {
        CommandKind::Read => "NBD read",
        CommandKind::Write => "NBD write",
        CommandKind::Trim => "NBD trim",
        CommandKind::WriteZeroes => "NBD write-zeroes",
        CommandKind::BlockStatus => "NBD block-status",
        CommandKind::Flush => "NBD flush",
        _ => "NBD request",
    };
    let mut span = tracer.root(name, Kind::Server)?;
    span.set("cinderblock.shard", i64::from(shard.0));
    span.set("cinderblock.volume.id", number(volume.0));
    if let Command::Write { offset, len }
    | Command::Read { offset, len, .. }
    | Command::Trim { offset, len }
    | Command::WriteZeroes { offset, len, .. }
    | Command::BlockStatus { offset, len, .. } = *command
    {
        span.set("nbd.offset", number(offset));
        span.set("nbd.length", number(len));
    }
    Some(span)
}

/// Records the `decode` span of a fully received request. Returns the parent for the leader's
/// spans.
pub(super) fn decoded(root: Option<&Span>) -> Option<Context> {
    let root = root?;
    drop(root.child_since("decode", root.start()));
    Some(root.context())
}

/// Records the `cache` span of an inline read that started at `since`.
pub(super) fn read_inline(root: Option<Span>, since: Instant) {
    if let Some(root) = root {
        drop(root.child_since("cache", time_of(since)));
    }
}
