//! The spans that the front end creates for a traced request.
//!
//! ```text
//!  NBD write                      the front end: a node or a load balancer
//!  ├─ decode                      header to last payload byte
//!  └─ lead write                  the leader's part: see `group::trace` in nbd-replica
//! ```

use std::time::Instant;

use nbd_model::ShardId;
use nbd_proto::{Command, CommandKind};
use nbd_service::trace::{Context, Kind, Span, Tracer, time_of};
use nbd_store::VolumeId;

/// Converts a number to an attribute value, saturating.
fn number(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Starts the root span of a request that was just decoded.
#[cold]
pub(super) fn root(
    tracer: &Tracer,
    command: &Command,
    shard: ShardId,
    volume: VolumeId,
) -> Option<Span> {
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
