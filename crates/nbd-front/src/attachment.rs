//! The events and data that local and remote attachments deliver to a session.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Instant;

use bytes::Bytes;
use nbd_model::{Extent, Outcome, Rejection, ShardOrigin};
use nbd_relay::{Grant, LeaseNotice, RequestFailure, Run};
use nbd_service::trace::Span;
use nbd_session::QueryId;

use crate::budget::BytePermit;

/// A mutation's share of the byte budget, held until the mutation is applied.
pub type BudgetShare = Option<Arc<BytePermit>>;

/// A space reservation on the leader's disk, released on drop. The type is opaque, so that the
/// front end does not depend on the store.
pub type SpaceGuard = Box<dyn Any + Send + Sync>;

/// A mutation that has its space reservation and is ready to be proposed.
///
/// If the mutation had to wait, the replica returns the mutation to the session instead of
/// proposing it. This is a safety rule: the client may have left in the meantime and written newer
/// data over another connection.
#[derive(Debug)]
pub struct ReservedMutation {
    /// Sequence number within the session.
    pub seq: u64,
    /// The mutation as it will be logged.
    pub command: Bytes,
    pub share: BudgetShare,
    pub reservation: SpaceGuard,
    /// Its place among the shard's in-flight writes, if the mutation has waited for other volumes.
    pub turn: Option<Box<dyn Any + Send + Sync>>,
    /// Arrival time on the replica's clock, which this crate does not read.
    pub arrived_ns: u64,
    /// The leader's span, if the mutation is traced.
    pub trace: Option<Span>,
}

/// Why an attempt to attach failed.
#[derive(Debug)]
pub(crate) enum AttachError {
    /// The log refused to open the session.
    Rejected(Rejection),
    /// The replica does not lead or did not respond.
    Unavailable,
    /// A split has given the session to this shard.
    Moved(ShardOrigin),
    Stopped,
}

/// The data of a read, with the ranges that are known to be zero.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReadData {
    /// All bytes, including the zeroes.
    pub bytes: Bytes,
    /// Covers `bytes` in order, without gaps.
    pub runs: Vec<Run>,
}

/// A reusable buffer in which a read is assembled.
#[derive(Debug, Default)]
pub struct ReadBuffer {
    /// All bytes, including the zeroes.
    pub bytes: Vec<u8>,
    /// Covers `bytes` in order, without gaps.
    pub runs: Vec<Run>,
}

/// The result of a successful query.
#[derive(Debug)]
pub enum QueryData {
    /// A read's bytes.
    Bytes(ReadData),
    /// A block status.
    Extents(Vec<Extent>),
}

/// An event that an attachment sends to its session.
#[derive(Debug)]
pub enum AttachmentEvent {
    /// The log has applied or rejected a mutation.
    Mutation {
        seq: u64,
        outcome: Outcome,
        /// A local leader's `reply` span, which ends when this event is dropped.
        trace: Option<Span>,
        /// When a local leader sent the event.
        sent_at: Option<Instant>,
    },
    /// A local leader has reserved space for a mutation, which the session may now propose.
    Reserved(ReservedMutation),
    /// A mutation was not proposed.
    Refused { seq: u64, failed: RequestFailure },
    /// A query has finished.
    Query { id: QueryId, result: Result<QueryData, RequestFailure> },
    /// The next piece of a read.
    Piece { id: QueryId, piece: ReadData },
    /// Asks to trace this many upcoming requests. The receiver resets the counter to zero.
    Sample(Arc<AtomicU32>),
    /// The answer to a question for credit.
    Granted(Grant),
    /// A message about reads from a follower. Only a leader in another process sends it.
    Lease(LeaseNotice),
    /// The volume's limits have changed, so the session's credit is void.
    Revoked,
    /// Final event: an operator ended the session, or its volume was deleted. The session cannot be
    /// resumed. Unanswered mutations may have taken effect, but cannot do so later.
    Ended,
    /// Final event: the replica no longer leads or is unreachable, or a split has moved the volume.
    /// Unanswered mutations may or may not take effect.
    Lost,
}

impl AttachmentEvent {
    /// Whether the event shows that the attached replica really leads.
    pub(crate) const fn is_from_leader(&self) -> bool {
        match self {
            Self::Mutation { .. }
            | Self::Refused { .. }
            | Self::Query { .. }
            | Self::Granted(_)
            | Self::Piece { .. } => true,
            Self::Reserved(_)
            | Self::Lease(_)
            | Self::Sample(_)
            | Self::Revoked
            | Self::Ended
            | Self::Lost => false,
        }
    }
}
