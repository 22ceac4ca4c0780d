//! Calls that a replica did not begin, which are therefore safe to retry.
//!
//! The reason is a typed status detail, so callers do not depend on the message text.

use nbd_model::{ShardId, ShardOrigin};
use prost::Message as _;
use tonic::{Code, Status};

use crate::v1::{self, NotBegun, NotBegunDetail};

/// Builds the status of a call that was not begun. `text` is the human-readable message.
#[must_use]
pub fn not_begun(reason: NotBegun, text: impl Into<String>) -> Status {
    let code = match reason {
        NotBegun::ShardNotHosted => Code::NotFound,
        NotBegun::OtherCluster | NotBegun::Moved => Code::FailedPrecondition,
        NotBegun::NoLeader | NotBegun::NotLeader | NotBegun::Unspecified => Code::Unavailable,
    };
    let detail = NotBegunDetail { reason: reason.into(), moved_to: None };
    Status::with_details(code, text, detail.encode_to_vec().into())
}

/// Builds the status that sends a caller on to the shard of a split.
#[must_use]
pub fn moved(to: ShardOrigin) -> Status {
    let text = format!("shard {} was split: ask shard {}", to.parent, to.shard);
    let detail = NotBegunDetail { reason: NotBegun::Moved.into(), moved_to: Some(to.into()) };
    Status::with_details(Code::FailedPrecondition, text, detail.encode_to_vec().into())
}

/// The shard that a status of [`moved`] names.
#[must_use]
pub fn moved_to(status: &Status) -> Option<ShardOrigin> {
    origin_from_wire(NotBegunDetail::decode(status.details()).ok()?.moved_to?)
}

/// Returns `None` if no split can have this result.
#[must_use]
pub fn origin_from_wire(wire: v1::ShardOrigin) -> Option<ShardOrigin> {
    let [shard, parent, root] = [wire.shard, wire.parent, wire.root].map(ShardId);
    Some(ShardOrigin {
        shard,
        parent,
        root,
        first_hash: wire.first_hash,
        last_hash: wire.last_hash,
    })
    .filter(ShardOrigin::is_valid)
}

impl From<ShardOrigin> for v1::ShardOrigin {
    fn from(ShardOrigin { shard, parent, root, first_hash, last_hash }: ShardOrigin) -> Self {
        Self { shard: shard.0, parent: parent.0, root: root.0, first_hash, last_hash }
    }
}

/// Returns why the call was not begun, or `None` if the call may have taken effect.
#[must_use]
pub fn why_not_begun(status: &Status) -> Option<NotBegun> {
    let codes = [Code::NotFound, Code::FailedPrecondition, Code::Unavailable];
    if !codes.contains(&status.code()) {
        return None;
    }
    let detail = NotBegunDetail::decode(status.details()).unwrap_or_default();
    match detail.reason() {
        NotBegun::Unspecified => reason_of_earlier_release(status.message()),
        reason => Some(reason),
    }
}

/// Parses the messages of earlier releases, which send no detail. Rolling upgrades depend on this.
fn reason_of_earlier_release(text: &str) -> Option<NotBegun> {
    if text.starts_with("the caller is of the cluster ") {
        return Some(NotBegun::OtherCluster);
    }
    if text.starts_with("this replica no longer leads the shard") {
        return Some(NotBegun::NotLeader);
    }
    let (shard, rest) = text.strip_prefix("shard ")?.split_once(' ')?;
    shard.parse::<u32>().ok()?;
    match rest {
        "is not hosted here" => Some(NotBegun::ShardNotHosted),
        "has no leader just now" => Some(NotBegun::NoLeader),
        rest if rest.starts_with("is led by ") => Some(NotBegun::NotLeader),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::ShardId;

    use super::*;
    use crate::{CallRefusal, conflict_of};

    #[test]
    fn the_reason_survives_any_text() {
        let reasons = [
            NotBegun::ShardNotHosted,
            NotBegun::OtherCluster,
            NotBegun::NoLeader,
            NotBegun::NotLeader,
        ];
        for reason in reasons {
            let status = not_begun(reason, "any text");
            assert_eq!(why_not_begun(&status), Some(reason));
            assert_eq!(conflict_of(&status), None);
        }
        assert_eq!(why_not_begun(&CallRefusal::Shard(ShardId(3)).into()), Some(reasons[0]));
    }

    #[test]
    fn other_errors_may_have_had_an_effect() {
        for status in [
            Status::unavailable("leadership was lost meanwhile: ask again"),
            Status::unavailable("transport error"),
            Status::not_found("there is no volume named shard 1 is not hosted here"),
            Status::failed_precondition("no majority would be left"),
            Status::deadline_exceeded("shard 1 has no leader just now"),
        ] {
            assert_eq!(why_not_begun(&status), None, "{status}");
        }
    }

    #[test]
    fn replicas_of_earlier_releases_are_understood() {
        for (status, reason) in [
            (Status::not_found("shard 1 is not hosted here"), NotBegun::ShardNotHosted),
            (Status::unavailable("shard 12 has no leader just now"), NotBegun::NoLeader),
            (Status::unavailable("shard 0 is led by b, at b:1: ask again"), NotBegun::NotLeader),
            (Status::failed_precondition("shard 0 is led by b, at b:1"), NotBegun::NotLeader),
            (
                Status::unavailable("this replica no longer leads the shard: ask again"),
                NotBegun::NotLeader,
            ),
            (
                Status::failed_precondition("the caller is of the cluster \"a\", and this node is"),
                NotBegun::OtherCluster,
            ),
        ] {
            assert_eq!(why_not_begun(&status), Some(reason), "{status}");
        }
    }
}
