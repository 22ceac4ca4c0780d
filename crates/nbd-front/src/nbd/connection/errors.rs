//! Maps failures and rejections to NBD errors.

use nbd_model::{Outcome, Rejection};
use nbd_proto::NbdError;
use nbd_relay::RequestFailure;

/// The NBD error for a request that failed outside the log.
pub(super) const fn failure_error(failed: RequestFailure) -> NbdError {
    match failed {
        RequestFailure::NoSpace => NbdError::NoSpc,
        RequestFailure::Io => NbdError::Io,
        // The volume was made smaller since the client attached.
        RequestFailure::PastEnd => NbdError::Inval,
        RequestFailure::Gone => NbdError::Shutdown,
    }
}

/// The NBD error for a mutation's outcome, or `None` on success. `past_end` is the error to use if
/// the volume has shrunk.
pub(super) fn outcome_error(outcome: &Outcome, past_end: NbdError) -> Option<NbdError> {
    match outcome {
        Outcome::Done => None,
        Outcome::Rejected(Rejection::PastEnd) => Some(past_end),
        Outcome::Rejected(Rejection::ReadOnly) => Some(NbdError::Perm),
        // The volume was deleted or the session ended by an operator.
        Outcome::Rejected(Rejection::UnknownVolume | Rejection::UnknownSession) => {
            Some(NbdError::Shutdown)
        }
        Outcome::Rejected(_) => Some(NbdError::Io),
        other => panic!("{other:?} is not an outcome of a mutation"),
    }
}

pub(super) fn message(error: NbdError) -> &'static str {
    match error {
        NbdError::NoSpc => "no space left on the replica's disk, or past the end of the volume",
        NbdError::Shutdown => "the volume or snapshot is gone, or the volume was rolled back",
        NbdError::Io => "the replica could not carry out the request; its log says why",
        NbdError::Inval => "past the end of the volume, which was made smaller",
        _ => "the request was refused",
    }
}
