//! Converts volumes and outcomes to the replies of the session service.

use nbd_access::rule_labels;
use nbd_model::{Outcome, Rejection, VolumeInfo};
use nbd_rpc::v1;

pub(super) fn volume_to_wire(volume: &VolumeInfo) -> v1::VolumeDescription {
    let rules = rule_labels(&volume.labels).map(|(name, value)| (name.clone(), value.clone()));
    v1::VolumeDescription {
        id: volume.id.0,
        name: volume.name.to_string(),
        size: volume.size,
        description: volume.description.to_string(),
        rules: rules.collect(),
        fill: volume.fill.as_ref().map(|fill| fill.to_bytes()).unwrap_or_default().into(),
    }
}

const fn rejection_to_wire(rejection: Rejection) -> v1::CommandRejection {
    match rejection {
        Rejection::UnknownSession => v1::CommandRejection::UnknownSession,
        Rejection::StaleEpoch => v1::CommandRejection::StaleEpoch,
        Rejection::UnknownVolume => v1::CommandRejection::UnknownVolume,
        Rejection::PastEnd => v1::CommandRejection::PastEnd,
        Rejection::LimitReached => v1::CommandRejection::LimitReached,
        // No command of a session deletes a volume, and a move has its own reply.
        Rejection::BadCommand
        | Rejection::HasSnapshots
        | Rejection::HasClones
        | Rejection::ChainTooLong
        | Rejection::Moved
        | Rejection::Busy
        | Rejection::Unsettled
        | Rejection::OneFamily
        | Rejection::FlattenMoved => v1::CommandRejection::BadCommand,
        Rejection::LevelTooLow | Rejection::ReservedName => v1::CommandRejection::BadCommand,
        Rejection::KeyReused => v1::CommandRejection::KeyReused,
        Rejection::Attached => v1::CommandRejection::Attached,
        Rejection::Shrinks => v1::CommandRejection::Shrinks,
        Rejection::SizeMismatch => v1::CommandRejection::Changed,
        Rejection::ReadOnly => v1::CommandRejection::ReadOnly,
        Rejection::SharedWriters => v1::CommandRejection::SharedWriters,
        Rejection::RightLost => v1::CommandRejection::RightLost,
        Rejection::RightChanged => v1::CommandRejection::RightChanged,
        Rejection::Standby => v1::CommandRejection::Standby,
        Rejection::Unfinished => v1::CommandRejection::Unfinished,
        Rejection::Redirected => v1::CommandRejection::Redirected,
        Rejection::OverQuota => v1::CommandRejection::OverQuota,
        Rejection::QuotaUnchecked => v1::CommandRejection::QuotaUnchecked,
    }
}

/// Converts the outcome of a command that [`v1::RunRequest`] allows. Returns `None` for others.
pub(super) fn outcome_to_wire(outcome: &Outcome) -> Option<v1::CommandOutcome> {
    use v1::command_outcome::Outcome as Wire;
    let outcome = match outcome {
        Outcome::VolumeCreated(volume) => Wire::VolumeCreated(volume_to_wire(volume)),
        Outcome::VolumeExists(volume) => Wire::VolumeExists(volume_to_wire(volume)),
        Outcome::SessionOpened | Outcome::SessionReplaced => Wire::SessionOpened(v1::Empty {}),
        Outcome::SessionClosed => Wire::SessionClosed(v1::Empty {}),
        Outcome::SessionsEnded(count) => Wire::SessionsEnded(*count),
        Outcome::Counter(value) => Wire::Counter(*value),
        Outcome::Rejected(rejection) => Wire::Rejected(rejection_to_wire(*rejection).into()),
        _ => return None,
    };
    Some(v1::CommandOutcome { outcome: Some(outcome) })
}
