//! Converts between this crate's types and those of raft-rs, and encodes Raft messages.

use bytes::Bytes;
use nbd_model::{LogIndex, ReplicaId, Term};
use protobuf::Message as _;
use raft::StateRole;
use raft::eraftpb::{self, EntryType, MessageType};

use crate::effect::{OutMessage, Role};
use crate::error::MessageError;
use crate::input::{Entry, EntryKind};
use crate::limits::MESSAGE_BYTES_MAX;

/// Converts an entry for raft-rs without copying its data.
pub(crate) fn to_raft_entry(entry: &Entry) -> eraftpb::Entry {
    let entry_type = match entry.kind {
        EntryKind::Command => EntryType::EntryNormal,
        EntryKind::ConfChange => EntryType::EntryConfChange,
        EntryKind::ConfChangeV2 => EntryType::EntryConfChangeV2,
    };
    eraftpb::Entry {
        entry_type,
        index: entry.index.0,
        term: entry.term.0,
        data: entry.data.clone(),
        ..eraftpb::Entry::default()
    }
}

/// Converts an entry from raft-rs without copying its data.
pub(crate) fn from_raft_entry(entry: &eraftpb::Entry) -> Entry {
    Entry {
        index: LogIndex(entry.index),
        term: Term(entry.term),
        kind: match entry.entry_type {
            EntryType::EntryNormal => EntryKind::Command,
            EntryType::EntryConfChange => EntryKind::ConfChange,
            EntryType::EntryConfChangeV2 => EntryKind::ConfChangeV2,
        },
        data: entry.data.clone(),
    }
}

pub(crate) const fn role(state: StateRole) -> Role {
    match state {
        StateRole::Follower => Role::Follower,
        StateRole::PreCandidate => Role::PreCandidate,
        StateRole::Candidate => Role::Candidate,
        StateRole::Leader => Role::Leader,
    }
}

/// Parses a peer's message. Entry data in the result shares the buffer of `bytes`.
pub(crate) fn decode(bytes: &Bytes) -> Result<eraftpb::Message, MessageError> {
    eraftpb::Message::parse_from_carllerche_bytes(bytes).map_err(|_| MessageError::Malformed)
}

/// Encodes a message of raft-rs and appends it to `out`.
///
/// With `batch_append`, raft-rs merges appends into one message of up to the whole in-flight
/// window. This function splits such a message into valid appends of about [`MESSAGE_BYTES_MAX`],
/// to limit head-of-line blocking.
pub(crate) fn encode(mut message: eraftpb::Message, out: &mut Vec<OutMessage>) {
    let entries = message.take_entries().into_vec();
    if message.msg_type != MessageType::MsgAppend || entries.is_empty() {
        message.set_entries(entries.into());
        push(&message, out);
        return;
    }
    let mut piece = Vec::new();
    let mut piece_bytes = 0;
    for entry in entries {
        let bytes = u64::from(entry.compute_size());
        if piece_bytes + bytes > MESSAGE_BYTES_MAX && !piece.is_empty() {
            push_piece(&mut message, &mut piece, out);
            piece_bytes = 0;
        }
        piece_bytes += bytes;
        piece.push(entry);
    }
    push_piece(&mut message, &mut piece, out);
}

/// Encodes `message` with the entries in `piece`, then advances its index and term past them.
fn push_piece(
    message: &mut eraftpb::Message,
    piece: &mut Vec<eraftpb::Entry>,
    out: &mut Vec<OutMessage>,
) {
    let last = piece.last().map(|entry| (entry.index, entry.term));
    message.set_entries(std::mem::take(piece).into());
    push(message, out);
    message.entries.clear();
    if let Some((index, term)) = last {
        message.index = index;
        message.log_term = term;
    }
}

fn push(message: &eraftpb::Message, out: &mut Vec<OutMessage>) {
    let Some(to) = ReplicaId::new(message.to) else {
        unreachable!("raft-rs sends to members only");
    };
    let mut bytes = Vec::with_capacity(message.compute_size() as usize);
    let written = message.write_to_vec(&mut bytes);
    assert!(written.is_ok(), "proto3 has no required fields");
    // Empty appends are bulk too. If one overtook earlier entries, the follower would see a gap.
    let bulk = message.msg_type == MessageType::MsgAppend;
    out.push(OutMessage { to, bulk, bytes: bytes.into() });
}
