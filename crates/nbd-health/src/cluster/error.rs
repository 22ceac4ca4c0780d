//! Classifies failed gRPC calls.

use nbd_model::{Redirect, ShardId, ShardOrigin, VolumeId};
use nbd_rpc::{moved_to, v1, why_not_begun};
use prost::Message as _;
use tonic::{Code, Status};

/// Why a call to a shard failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum CallError {
    /// No contact gave a definite reply in time.
    #[error("shard {shard} does not answer: {reason}")]
    Unavailable { shard: ShardId, reason: String },
    /// The resource does not exist. If `repeated` is true, an earlier attempt of the same call may
    /// have removed it.
    #[error("{message}")]
    NotFound { message: String, repeated: bool },
    /// The current state does not allow the call.
    #[error("{message}")]
    Conflict { message: String, conflict: Conflict },
    /// The call had no effect, because of a split. `repeated` is as in [`Self::NotFound`].
    #[error("shard {shard} was split: try again")]
    Split { shard: ShardId, origin: ShardOrigin, repeated: bool },
    /// A value is out of bounds.
    #[error("{message}")]
    Invalid { message: String },
}

/// How a call conflicts with the current state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Conflict {
    VolumeExists,
    KeyReused,
    /// The name leads to this clone in another shard.
    Redirected(Redirect),
    /// Holds the number of sessions.
    Attached(u32),
    /// Holds the volume's current size.
    Shrinks(u64),
    LimitReached,
    SnapshotExists,
    SnapshotAttached,
    HasSnapshots,
    HasClones,
    /// The shard's format level, or the release of its node, is too old for the call.
    UpgradeRequired,
    /// Only the error message has the reason.
    Other,
}

impl CallError {
    /// Converts `status` into a final error. Returns `None` if another attempt may succeed.
    pub(crate) fn from_status(status: &Status, repeated: bool) -> Option<Self> {
        if let Some(origin) = moved_to(status) {
            return Some(Self::Split { shard: origin.parent, origin, repeated });
        }
        // If the call was not begun, the status is about the contact and not about the resource.
        if why_not_begun(status).is_some() {
            return None;
        }
        let message = status.message().to_owned();
        match status.code() {
            Code::NotFound => Some(Self::NotFound { message, repeated }),
            Code::InvalidArgument | Code::OutOfRange => Some(Self::Invalid { message }),
            Code::ResourceExhausted => {
                Some(Self::Conflict { message, conflict: Conflict::LimitReached })
            }
            Code::FailedPrecondition => {
                Some(Self::Conflict { message, conflict: conflict(status) })
            }
            _ => None,
        }
    }
}

/// Why a running node and this process do not accept each other's certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Denial {
    /// The node says that the certificate of this process is revoked.
    Revoked,
    Other,
}

impl Denial {
    pub(super) fn of(status: &Status) -> Option<Self> {
        let denial = if nbd_rpc::is_revoked(status) { Self::Revoked } else { Self::Other };
        nbd_rpc::is_denied(status).then_some(denial)
    }
}

/// Makes the answer of an earlier release to an unknown call final. Retries would only end in a
/// timeout that hides the cause.
pub(super) fn require_upgrade(status: Status) -> Status {
    if status.code() != Code::Unimplemented {
        return status;
    }

    let text = "a node of the shard runs a release without this feature: upgrade all processes, \
                then run `nbdctl cluster upgrade`";
    nbd_rpc::conflicting(v1::Conflict::UpgradeRequired, text)
}

fn conflict(status: &Status) -> Conflict {
    let detail = v1::ConflictDetail::decode(status.details()).unwrap_or_default();
    match detail.conflict() {
        v1::Conflict::Unspecified
        | v1::Conflict::Changed
        | v1::Conflict::Barred
        | v1::Conflict::NotAdmitted
        | v1::Conflict::EarlierRelease => Conflict::Other,
        v1::Conflict::VolumeExists => Conflict::VolumeExists,
        v1::Conflict::KeyReused => Conflict::KeyReused,
        v1::Conflict::Redirected => detail.volume.map_or(Conflict::Other, |clone| {
            let redirect = Redirect::new(clone.name, VolumeId(clone.id));
            let shard = detail.redirect_shard.map_or(redirect.shard, ShardId);
            Conflict::Redirected(Redirect { shard, ..redirect })
        }),
        v1::Conflict::Attached => Conflict::Attached(detail.sessions),
        v1::Conflict::Shrinks => Conflict::Shrinks(detail.volume.map_or(0, |volume| volume.size)),
        v1::Conflict::LimitReached => Conflict::LimitReached,
        v1::Conflict::SnapshotExists => Conflict::SnapshotExists,
        v1::Conflict::SnapshotAttached => Conflict::SnapshotAttached,
        v1::Conflict::HasSnapshots => Conflict::HasSnapshots,
        v1::Conflict::HasClones => Conflict::HasClones,
        v1::Conflict::UpgradeRequired => Conflict::UpgradeRequired,
    }
}

#[cfg(test)]
mod tests {
    use nbd_rpc::v1::NotBegun;
    use nbd_rpc::{CallRefusal, not_begun};

    use super::*;

    #[test]
    fn a_wrong_contact_is_not_a_final_error() {
        let from_status = |status: Status| CallError::from_status(&status, false);
        let cluster = "here".parse().unwrap();
        let other_cluster = CallRefusal::Cluster { found: "there".to_owned(), expected: cluster };
        assert_eq!(from_status(other_cluster.into()), None);
        assert_eq!(from_status(CallRefusal::Shard(ShardId(1)).into()), None);
        assert_eq!(from_status(not_begun(NotBegun::NotLeader, "any text")), None);
        assert!(matches!(from_status(Status::not_found("no")), Some(CallError::NotFound { .. })));
        let refused = from_status(Status::failed_precondition("no majority would be left"));
        assert!(matches!(refused, Some(CallError::Conflict { conflict: Conflict::Other, .. })));
        for again in [Code::Unavailable, Code::Unknown, Code::DeadlineExceeded, Code::Unimplemented]
        {
            assert_eq!(from_status(Status::new(again, "")), None, "{again}");
        }
    }

    #[test]
    fn status_details_identify_the_conflict() {
        let volume = v1::Volume { size: 4096, ..v1::Volume::default() };
        let detail = |conflict: v1::Conflict| {
            let (volume, sessions) = (Some(volume.clone()), 3);
            let detail = v1::ConflictDetail {
                redirect_shard: None,
                conflict: conflict.into(),
                volume,
                sessions,
            };
            let details = detail.encode_to_vec().into();
            let status = Status::with_details(Code::FailedPrecondition, "no", details);
            match CallError::from_status(&status, false) {
                Some(CallError::Conflict { conflict, .. }) => conflict,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(detail(v1::Conflict::Attached), Conflict::Attached(3));
        assert_eq!(detail(v1::Conflict::Shrinks), Conflict::Shrinks(4096));
        assert_eq!(detail(v1::Conflict::KeyReused), Conflict::KeyReused);
    }
}
