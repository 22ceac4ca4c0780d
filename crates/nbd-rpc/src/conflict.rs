//! Status details for `Control` calls that conflict with the current state.

use prost::Message as _;
use tonic::{Code, Status};

use crate::v1::{Conflict, ConflictDetail};

/// Builds the status of a conflicting call from `detail` and a human-readable `text`.
#[must_use]
pub fn conflict(detail: &ConflictDetail, text: impl Into<String>) -> Status {
    Status::with_details(Code::FailedPrecondition, text, detail.encode_to_vec().into())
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
