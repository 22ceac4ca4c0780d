//! What a session tells its owner.

use nbd_model::{Extent, Outcome, Rejection};
use nbd_relay::RequestFailure;

use crate::attachment::ReadData;
use crate::route::GroupStopped;

/// An event for the session's owner. `token` is the value that was submitted with the request.
#[derive(Debug)]
pub enum SessionEvent {
    /// The log has applied or rejected a mutation.
    Mutation { token: usize, outcome: Outcome },
    /// The current leader did not propose a mutation. An earlier leader may have applied it.
    Refused { token: usize, failed: RequestFailure },
    /// A non-final piece of a read from [`super::SessionClient::read_in_pieces`].
    Piece {
        token: usize,
        /// Offset of the piece within the read.
        at: u64,
        data: ReadData,
    },
    /// The bytes of a read: all of them, or the last piece.
    Read {
        token: usize,
        /// Bytes already delivered in earlier pieces.
        at: u64,
        result: Result<ReadData, RequestFailure>,
    },
    /// An operator wants the next requests to be traced.
    Sample { requests: u32 },
    /// A block status.
    Status { token: usize, result: Result<Vec<Extent>, RequestFailure> },
}

/// Why a session cannot continue. Its in-flight requests have an unknown outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// The log has ended the session or refuses to open it.
    #[error("the session was ended in the log: {0}")]
    Ended(Rejection),
    /// No leader would accept a pending write. An intact copy may have taken effect before.
    #[error("a pending write was damaged in memory: test this machine's memory")]
    Damaged,
    /// This process is stopping or has failed.
    #[error(transparent)]
    Stopped(#[from] GroupStopped),
}
