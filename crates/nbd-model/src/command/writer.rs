//! The commands that decide who may write to a volume.
//!
//! `OpenReader` and `OpenWriter` create a session with the first epoch. Front ends then resume the
//! session with `OpenSession`, like any other. The body of `OpenWriter`:
//!
//! ```text
//! 0                      16                       32
//! +----------------------+------------------------+
//! | writer ID u128, or 0 | replaced session u128  |
//! +----------------------+------------------------+
//! ```

use bytes::Bytes;

use super::{
    CommandHeader, CommandKind, encode_close_session, encode_header_only, encode_with_body,
    metadata_header,
};
use crate::ids::{Epoch, Owner, SessionId, VolumeId};
use crate::input::Input;
use crate::writer::WriterId;

/// The fields of [`super::Command::OpenWriter`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriterClaim {
    /// The session to open.
    pub session: SessionId,
    /// The volume that the session uses.
    pub volume: VolumeId,
    /// The process that holds the session.
    pub owner: Owner,
    /// The device, if the client has named one.
    pub writer: Option<WriterId>,
    /// Whether `writer` must still be the volume's last writer.
    pub resumes: bool,
    /// The last session that got the right, as the front end has seen it. The command ends this
    /// session. A delayed command names an older session, and is rejected.
    /// With a queue, see [`crate::WriterQueue::replaced_by`].
    pub replaces: SessionId,
}

impl WriterClaim {
    /// Whether this is the writer that comes and goes in [`encode_fence`]. A front end never asks
    /// to replace a session with itself.
    #[must_use]
    pub fn is_of_fence(&self) -> bool {
        self.writer.is_none() && self.session == self.replaces
    }
}

/// Opens `session` on `volume`, for reading only.
#[must_use]
pub fn encode_open_reader(session: SessionId, volume: VolumeId, owner: Owner) -> Bytes {
    encode_header_only(&open_header(CommandKind::OpenReader, session, volume, owner))
}

/// Opens a session as the only writer of its volume.
#[must_use]
pub fn encode_open_writer(claim: &WriterClaim) -> Bytes {
    encode_claim(CommandKind::OpenWriter, claim, claim.resumes)
}

/// Opens the session of a migratable writer, or of an incoming one. `claim` needs a writer ID.
#[must_use]
pub fn encode_queue_writer(claim: &WriterClaim, is_incoming: bool) -> Bytes {
    encode_claim(CommandKind::QueueWriter, claim, is_incoming)
}

/// Makes the waiting writer of `session` the holder. A repetition has no effect.
#[must_use]
pub fn encode_take_over(session: SessionId, volume: VolumeId) -> Bytes {
    let header = metadata_header(CommandKind::TakeOver, 0);
    encode_header_only(&CommandHeader { session, volume, ..header })
}

/// Ends the writer whose last session is `session`, and no other.
#[must_use]
pub fn encode_drop_writer(session: SessionId, volume: VolumeId) -> Bytes {
    let header = metadata_header(CommandKind::DropWriter, 0);
    encode_header_only(&CommandHeader { session, volume, ..header })
}

fn encode_claim(kind: CommandKind, claim: &WriterClaim, flag: bool) -> Bytes {
    let WriterClaim { session, volume, owner, writer, replaces, .. } = *claim;
    let header = open_header(kind, session, volume, owner);
    let body = [WriterId::bits(writer), replaces.0].map(u128::to_le_bytes);
    encode_with_body(&CommandHeader { seq: flag.into(), ..header }, body.as_flattened())
}

/// Lets other writers replace `session`, or refuses them again if `is_held`.
#[must_use]
pub fn encode_hold_right(session: SessionId, volume: VolumeId, is_held: bool) -> Bytes {
    let header = metadata_header(CommandKind::HoldRight, is_held.into());
    encode_header_only(&CommandHeader { session, volume, ..header })
}

/// The commands that end a volume's write right for good: the session ends, other writers may
/// attach, and the writer cannot resume. They share one entry, so no client gets in between.
/// All waiting writers end too.
///
/// `session` is the last session that got the right. The right stays if a later session has got it.
/// It also stays if the shard has no room for a session, so the caller must check the right again.
#[must_use]
pub fn encode_fence(session: SessionId, volume: VolumeId) -> Bytes {
    let close = encode_close_session(session, Epoch(u32::MAX));
    let release = encode_hold_right(session, volume, false);
    // Only another writer makes the volume forget a writer ID. So one without an ID comes and goes.
    let owner = Owner { node: 0, incarnation: 0 };
    let claim =
        WriterClaim { session, volume, owner, writer: None, resumes: false, replaces: session };
    [&close[..], &release, &encode_open_writer(&claim), &close, &release].concat().into()
}

const fn open_header(
    kind: CommandKind,
    session: SessionId,
    volume: VolumeId,
    owner: Owner,
) -> CommandHeader {
    let header = metadata_header(kind, owner.incarnation);
    CommandHeader { session, volume, offset: owner.node, ..header }
}

/// Returns `None` if the body is malformed.
pub(super) fn decode_claim(header: &CommandHeader, body: &[u8]) -> Option<WriterClaim> {
    let CommandHeader { session, volume, seq, offset, length, .. } = *header;
    let mut rest = Input(body);
    let (writer, replaces) = (WriterId::new(rest.u128()?), SessionId(rest.u128()?));
    let owner = Owner { node: offset, incarnation: length };
    let claim = WriterClaim { session, volume, owner, writer, resumes: seq != 0, replaces };
    rest.0.is_empty().then_some(claim)
}
