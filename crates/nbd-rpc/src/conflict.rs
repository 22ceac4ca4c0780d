//! Status details for calls that conflict with the current state.

use prost::Message as _;
use tonic::{Code, Status};

use crate::v1::{Conflict, ConflictDetail};

/// The refusals that releases up to format level 7 send without a detail. Those releases search
/// for the same words, so a node that may answer them must keep the words too.
const EARLIER_WORDS: [(&str, Conflict); 9] = [
    (" was removed from shard ", Conflict::Barred),
    (" was removed from the cluster: ", Conflict::NotAdmitted),
    (": choose another name with --node", Conflict::NotAdmitted),
    (": choose other ports, or replace that node", Conflict::NotAdmitted),
    (" nodes, which is the limit: ", Conflict::NotAdmitted),
    (" supports only format levels up to ", Conflict::EarlierRelease),
    (" has data that an earlier release may need", Conflict::EarlierRelease),
    (": install a newer release on ", Conflict::EarlierRelease),
    ("the cluster has no map yet, ", Conflict::EarlierRelease),
];

/// Builds the status of a conflicting call from `detail` and a human-readable `text`.
#[must_use]
pub fn conflict(detail: &ConflictDetail, text: impl Into<String>) -> Status {
    Status::with_details(Code::FailedPrecondition, text, detail.encode_to_vec().into())
}

/// Like [`conflict`], for a detail that has only its kind.
#[must_use]
pub fn conflicting(kind: Conflict, text: impl Into<String>) -> Status {
    conflict(&ConflictDetail { conflict: kind.into(), ..ConflictDetail::default() }, text)
}

/// The kind of conflict that has failed a call, also if an earlier release has answered.
#[must_use]
pub fn conflict_kind(status: &Status) -> Option<Conflict> {
    match conflict_of(status) {
        Some(detail) => Some(detail.conflict()),
        None if status.code() == Code::FailedPrecondition && status.details().is_empty() => {
            let known = EARLIER_WORDS.iter().find(|(words, _)| status.message().contains(words));
            known.map(|(_, kind)| *kind)
        }
        None => None,
    }
}

/// Extracts the conflict from `status`. Returns `None` if the call failed for another reason.
#[must_use]
pub fn conflict_of(status: &Status) -> Option<ConflictDetail> {
    if status.code() != Code::FailedPrecondition || status.details().is_empty() {
        return None;
    }
    // A `NotBegunDetail` also decodes successfully, but leaves the conflict unspecified.
    let detail = ConflictDetail::decode(status.details()).ok()?;
    (detail.conflict() != Conflict::Unspecified).then_some(detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_detail_decides_and_not_the_words() {
        let barred = "node a was removed from shard 0: stop the node";
        let kind = |status| conflict_kind(&status);
        assert_eq!(kind(conflicting(Conflict::Barred, "any text")), Some(Conflict::Barred));
        assert_eq!(kind(conflicting(Conflict::Changed, barred)), Some(Conflict::Changed));
        assert_eq!(kind(Status::failed_precondition(barred)), Some(Conflict::Barred));
        assert_eq!(kind(Status::unavailable(barred)), None);
        assert_eq!(kind(Status::failed_precondition("the limit of the format level")), None);
    }

    #[test]
    fn conflict_details_round_trip() {
        let kind = Conflict::Attached.into();
        let detail =
            ConflictDetail { redirect_shard: None, conflict: kind, volume: None, sessions: 3 };
        let status = conflict(&detail, "attached by 3 clients");
        assert_eq!(conflict_of(&status), Some(detail));
        assert_eq!(conflict_of(&Status::failed_precondition("another cluster")), None);
        assert_eq!(conflict_of(&Status::unavailable("")), None);
    }
}
