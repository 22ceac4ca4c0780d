//! The messages by which a front end reads from a follower.
//!
//! | kind | code | id | body, all u64 |
//! | --- | --- | --- | --- |
//! | `LocalRead` | 0: asks for a lease | query, or 0 | |
//! | | 1: report | reads | bytes, total and longest time in nanoseconds |
//! | | 2: required entry | index | term |
//! | `Lease` | 0: offer | | |
//! | | 1: position | index | |
//! | | 2: answer | as in the request | nanoseconds, index, term; empty for a refusal |
//!
//! Only callers that support format level 7 get the offer, and all other messages follow it.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use nbd_model::{EntryId, LogIndex, ReadLease, Term};
use nbd_session::QueryId;

use crate::frame::{Kind, put};
use crate::message::MalformedMessage;

/// Caps each number of a report, so that the leader's sums stay far from an overflow.
const REPORTED_MAX: u64 = 1 << 40;

const UNKNOWN: MalformedMessage = MalformedMessage::Broken("an invalid message about local reads");

/// A message of a front end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalReadRequest {
    /// Asks the leader for a lease.
    Lease(QueryId),
    /// Tells the leader what the follower has answered since the last report.
    Report(ReadReport),
    /// Tells the follower which entry it must have applied for the next reads.
    Require(EntryId),
}

/// A message of a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseNotice {
    /// The session may ask for leases.
    Offer,
    /// The leader has applied this entry. From the first request for a lease on, the latest
    /// position covers each mutation that the leader answers.
    Position(LogIndex),
    /// The answer to [`LocalReadRequest::Lease`].
    Answer(QueryId, Option<ReadLease>),
}

/// Reads that the leader has not seen, for the counters of the session and its volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReadReport {
    /// The number of reads.
    pub reads: u64,
    /// The sum of their lengths.
    pub bytes: u64,
    /// The sum of their latencies.
    pub total_ns: u64,
    /// The longest of their latencies.
    pub longest_ns: u64,
}

impl ReadReport {
    /// Adds one read.
    pub fn record(&mut self, bytes: u64, took: Duration) {
        self.reads += 1;
        self.bytes += bytes;
        self.total_ns = self.total_ns.saturating_add(nanos(took));
        self.longest_ns = self.longest_ns.max(nanos(took));
    }
}

impl LocalReadRequest {
    pub(crate) fn put(self, out: &mut BytesMut) {
        match self {
            Self::Lease(id) => put(out, Kind::LocalRead, 0, id.0, &[]),
            Self::Report(ReadReport { reads, bytes, total_ns, longest_ns }) => {
                let body = [bytes, total_ns, longest_ns].map(u64::to_le_bytes);
                put(out, Kind::LocalRead, 1, reads, body.as_flattened());
            }
            Self::Require(EntryId { index, term }) => {
                put(out, Kind::LocalRead, 2, index.0, &term.0.to_le_bytes());
            }
        }
    }

    pub(crate) fn decode(code: u8, id: u64, mut body: Bytes) -> Result<Self, MalformedMessage> {
        Ok(match (code, body.len()) {
            (0, 0) => Self::Lease(QueryId(id)),
            (1, 24) => {
                let reads = id.min(REPORTED_MAX);
                let [bytes, total_ns, longest_ns] =
                    [(); 3].map(|()| body.get_u64_le().min(REPORTED_MAX));
                Self::Report(ReadReport { reads, bytes, total_ns, longest_ns })
            }
            (2, 8) => Self::Require(EntryId { index: LogIndex(id), term: Term(body.get_u64_le()) }),
            _ => return Err(UNKNOWN),
        })
    }
}

impl LeaseNotice {
    pub(crate) fn put(self, out: &mut BytesMut) {
        match self {
            Self::Offer => put(out, Kind::Lease, 0, 0, &[]),
            Self::Position(index) => put(out, Kind::Lease, 1, index.0, &[]),
            Self::Answer(id, None) => put(out, Kind::Lease, 2, id.0, &[]),
            Self::Answer(id, Some(ReadLease { time, changed })) => {
                let body = [nanos(time), changed.index.0, changed.term.0].map(u64::to_le_bytes);
                put(out, Kind::Lease, 2, id.0, body.as_flattened());
            }
        }
    }

    pub(crate) fn decode(code: u8, id: u64, mut body: Bytes) -> Result<Self, MalformedMessage> {
        Ok(match (code, body.len()) {
            (0, 0) => Self::Offer,
            (1, 0) => Self::Position(LogIndex(id)),
            (2, 0) => Self::Answer(QueryId(id), None),
            (2, 24) => {
                let [time, index, term] = [(); 3].map(|()| body.get_u64_le());
                let changed = EntryId { index: LogIndex(index), term: Term(term) };
                let lease = ReadLease { time: Duration::from_nanos(time), changed };
                Self::Answer(QueryId(id), Some(lease))
            }
            _ => return Err(UNKNOWN),
        })
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
