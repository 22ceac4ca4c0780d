//! Explains to the caller why there is no group.

use nbd_model::cut::PENDING_MAX;
use nbd_model::cut::protocol::{Failure, NewGroup};
use nbd_model::limits::{SNAPSHOTS_MAX, SNAPSHOTS_PER_VOLUME_MAX};
use nbd_model::{FormatLevel, Rejection};
use nbd_rpc::v1::Conflict;
use tonic::{Code, Status};

use super::leaders::Seen;
use crate::control_service::{encode_error, quote, refused};

pub(super) fn status(
    failure: Failure<Status>,
    new: &NewGroup,
    seen: &Seen,
    is_level_rising: bool,
) -> Status {
    let name = &new.name;
    let volume = |id| match seen.names.get(&id).filter(|name| !name.is_empty()) {
        Some(name) => format!("volume {}", quote(name)),
        None => "a volume of the group".to_owned(),
    };
    match failure {
        Failure::Invalid(error) => encode_error(error),
        Failure::Call(shard, status) if status.code() == Code::Unimplemented => {
            upgrade_required(&format!("shard {shard}"))
        }
        // The rest of the status applies only to the connection to that shard.
        Failure::Call(_, status) => Status::new(status.code(), status.message()),
        Failure::NameTaken(id) => {
            let text = format!("{} already has a snapshot {name:?}", volume(id));
            conflict(Conflict::SnapshotExists, &text)
        }
        Failure::NameReserved(_) => name_reserved(name),
        Failure::Refused(_, Rejection::LevelTooLow) if is_level_rising => {
            Status::unavailable("a new shard needs some seconds to raise its level: ask again")
        }
        Failure::Refused(id, rejection) => refusal(&volume(id), rejection),
        Failure::Changed => Status::unavailable(
            "a volume changed during each attempt to take the group, usually because a shard is \
             slow: try again",
        ),
        Failure::Incomplete(group) => Status::failed_precondition(format!(
            "group {group} was taken, but one of its snapshots is gone: delete the group, and take \
             another"
        )),
    }
}

/// The refusal of a name that a pending snapshot has.
pub(crate) fn name_reserved(name: &str) -> Status {
    let text = format!(
        "another call is taking a group of snapshots {name:?}: if that call has failed, the name \
         is free in about {} s",
        PENDING_MAX.as_secs()
    );
    conflict(Conflict::SnapshotExists, &text)
}

fn refusal(volume: &str, rejection: Rejection) -> Status {
    match rejection {
        Rejection::UnknownVolume => Status::not_found(format!("{volume} does not exist")),
        Rejection::LevelTooLow => upgrade_required(&format!("the shard of {volume}")),
        Rejection::KeyReused => conflict(
            Conflict::KeyReused,
            "the key was used for snapshots with other volumes, another name or other labels",
        ),
        Rejection::LimitReached => {
            let text = format!(
                "{volume} or its shard has too many snapshots; the limits are \
                 {SNAPSHOTS_PER_VOLUME_MAX} and {SNAPSHOTS_MAX}: delete some first"
            );
            conflict(Conflict::LimitReached, &text)
        }
        Rejection::Busy => {
            Status::unavailable(format!("other groups are being taken of {volume}: try again"))
        }
        Rejection::Moved => {
            Status::unavailable(format!("a split is moving {volume} to another shard: try again"))
        }
        _ => Status::failed_precondition(format!("{volume}: {rejection}")),
    }
}

fn upgrade_required(shard: &str) -> Status {
    let text = format!(
        "groups of snapshots need format level {}, and {shard} has a lower one: upgrade all \
         processes, then run `nbdctl cluster upgrade`",
        FormatLevel::HEALING
    );
    conflict(Conflict::UpgradeRequired, &text)
}

fn conflict(kind: Conflict, text: &str) -> Status {
    refused(kind, None, 0, text)
}
