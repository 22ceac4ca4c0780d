//! Streams a snapshot as a head followed by pieces of the body, which may exceed the message limit.
//!
//! The head announces the body size. The receiver rejects sizes that no shard can reach, and
//! allocates memory only for bytes that have arrived.

use std::collections::BTreeSet;

use bytes::Bytes;
use nbd_model::checksum::crc32c;
use nbd_model::ids::NAME_BYTES_MAX;
use nbd_model::limits::{
    ADDRESS_BYTES_MAX, CORDONED_MAX, DESCRIPTION_BYTES_MAX, LABEL_NAME_BYTES_MAX,
    LABEL_VALUE_BYTES_MAX, LABELS_MAX, REPLICAS_KNOWN_MAX, SESSION_WINDOW, SESSIONS_MAX,
    SNAPSHOTS_MAX, VOLUME_NAME_BYTES_MAX, VOLUMES_MAX,
};
use nbd_model::{LogIndex, Membership, ReplicaId, Term};
use nbd_rpc::error::CallRefusal;
use nbd_rpc::identity::replica_id;
use nbd_rpc::v1;
use nbd_rpc::v1::snapshot_reply::Part;
use nbd_store::ShardSnapshot;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

/// Maximum body bytes in one message.
pub(crate) const PIECE_BYTES_MAX: usize = 1 << 20;

/// Fixed overhead of a body: versions, counts and a checksum.
const FRAME_BYTES: usize = 52;

/// Maximum size of a volume record: id and length, size and lengths, texts, times and key, labels.
pub(crate) const VOLUME_RECORD_BYTES_MAX: usize =
    12 + 12 + VOLUME_NAME_BYTES_MAX + DESCRIPTION_BYTES_MAX + 40 + LABELS_BYTES_MAX;

/// Maximum size of a volume's labels: a count, then each label with two lengths.
const LABELS_BYTES_MAX: usize = 2 + LABELS_MAX * (2 + LABEL_NAME_BYTES_MAX + LABEL_VALUE_BYTES_MAX);

/// Maximum size of a session record: id and length, fixed fields, and a window full of rejections.
pub(crate) const SESSION_RECORD_BYTES_MAX: usize = 20 + 72 + 16 * WINDOW;

/// Upper bound for a snapshot's record without its labels, and for the tagged fields of a volume.
/// These have a few numbers and short names.
const SMALL_FIELDS_BYTES_MAX: usize = 1024;

/// Maximum size of the members, known replicas, cordoned nodes and replacements.
const MEMBERS_BYTES_MAX: usize =
    28 + REPLICAS_KNOWN_MAX * (8 + REPLICA_BYTES_MAX + 16) + CORDONED_MAX * (2 + NAME_BYTES_MAX);

/// Maximum size of a replica record: ids, lengths, node name and three addresses.
const REPLICA_BYTES_MAX: usize = 8 + 16 + 8 + NAME_BYTES_MAX + 3 * ADDRESS_BYTES_MAX;

/// Body size of a shard at all its limits, about 3.5 GiB. For comparison, 50,000 volumes with a few
/// labels each take about 15 MiB.
pub(crate) const BODY_BYTES_MAX: usize = FRAME_BYTES
    + MEMBERS_BYTES_MAX
    + VOLUMES_MAX * (VOLUME_RECORD_BYTES_MAX + SMALL_FIELDS_BYTES_MAX)
    + SNAPSHOTS_MAX * (LABELS_BYTES_MAX + SMALL_FIELDS_BYTES_MAX)
    + SESSIONS_MAX * SESSION_RECORD_BYTES_MAX;

#[expect(clippy::cast_possible_truncation, reason = "a window has 256 places")]
const WINDOW: usize = SESSION_WINDOW as usize;

const _: () = assert!(PIECE_BYTES_MAX * 2 <= nbd_rpc::MESSAGE_BYTES_MAX);
const _: () = assert!(BODY_BYTES_MAX < 1 << 32);

/// Produces the messages of one snapshot lazily.
#[derive(Debug)]
pub(crate) struct SnapshotMessages {
    head: Option<v1::SnapshotHead>,
    /// The unsent part of the body.
    body: Bytes,
    /// Held for as long as the body is in memory.
    _permit: Option<OwnedSemaphorePermit>,
}

impl SnapshotMessages {
    /// `delta_chunks` and `delta_bytes` announce how much changed data the receiver must copy.
    pub(crate) fn new(
        snapshot: ShardSnapshot,
        (delta_chunks, delta_bytes): (u64, u64),
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        let ShardSnapshot { applied, applied_term, membership, body } = snapshot;
        let ids = |ids: &BTreeSet<ReplicaId>| ids.iter().map(|id| id.get()).collect();
        let head = v1::SnapshotHead {
            applied: applied.0,
            applied_term: applied_term.0,
            voters: ids(membership.voters()),
            learners: ids(membership.learners()),
            body_bytes: body.len() as u64,
            body_crc: crc32c(&body),
            delta_chunks,
            delta_bytes,
        };
        Self { head: Some(head), body, _permit: permit }
    }
}

impl Iterator for SnapshotMessages {
    type Item = Result<v1::SnapshotReply, Status>;

    fn next(&mut self) -> Option<Self::Item> {
        let part = match self.head.take() {
            Some(head) => Part::Head(head),
            None if self.body.is_empty() => return None,
            None => Part::Piece(self.body.split_to(self.body.len().min(PIECE_BYTES_MAX))),
        };
        Some(Ok(v1::SnapshotReply { part: Some(part) }))
    }
}

/// Reassembles a snapshot from its messages.
#[derive(Debug)]
pub(crate) struct ArrivingSnapshot {
    head: v1::SnapshotHead,
    /// The size that the head announced.
    body_bytes: usize,
    body: Vec<u8>,
}

impl ArrivingSnapshot {
    /// Parses the first message, which must be the head.
    pub(crate) fn begin(first: v1::SnapshotReply) -> Result<Self, CallRefusal> {
        let Some(Part::Head(head)) = first.part else {
            return Err(CallRefusal::Malformed("a snapshot does not begin with its head"));
        };
        let body_bytes = usize::try_from(head.body_bytes).unwrap_or(usize::MAX);
        if body_bytes > BODY_BYTES_MAX {
            return Err(CallRefusal::Malformed("a snapshot's announced size exceeds the limit"));
        }
        Ok(Self { head, body_bytes, body: Vec::new() })
    }

    /// Appends the next piece of the body.
    pub(crate) fn take(&mut self, message: v1::SnapshotReply) -> Result<(), CallRefusal> {
        let Some(Part::Piece(piece)) = message.part else {
            return Err(CallRefusal::Malformed("expected the next piece of a snapshot's body"));
        };
        // Empty pieces could keep the stream open forever.
        if piece.is_empty() || piece.len() > PIECE_BYTES_MAX {
            return Err(CallRefusal::Malformed("a piece of a snapshot must have 1 byte to 1 MiB"));
        }
        if piece.len() > self.body_bytes - self.body.len() {
            return Err(CallRefusal::Malformed("a snapshot is longer than announced"));
        }
        self.body.extend_from_slice(&piece);
        Ok(())
    }

    /// Verifies the complete body. Returns the snapshot and the size of the changed chunks.
    pub(crate) fn finish(self) -> Result<(ShardSnapshot, u64), CallRefusal> {
        let Self { head, body_bytes, body } = self;
        if body.len() != body_bytes {
            return Err(CallRefusal::Malformed("a snapshot is shorter than announced"));
        }
        let (found, expected) = (crc32c(&body), head.body_crc);
        if found != expected {
            return Err(CallRefusal::Checksum { what: "a snapshot", found, expected });
        }
        let ids = |ids: Vec<u64>| ids.into_iter().map(replica_id).collect::<Result<Vec<_>, _>>();
        let membership = Membership::new(ids(head.voters)?, ids(head.learners)?)
            .ok_or(CallRefusal::Malformed("a replica is voter and learner"))?;
        let snapshot = ShardSnapshot {
            applied: LogIndex(head.applied),
            applied_term: Term(head.applied_term),
            membership,
            body: Bytes::from(body),
        };
        Ok((snapshot, head.delta_bytes))
    }
}
