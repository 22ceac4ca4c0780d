//! Converts between this crate's types and those of raft-rs, and encodes Raft messages.

use std::sync::Arc;

use bytes::Bytes;
use nbd_model::{LogIndex, ReplicaId, Term};
use protobuf::Message as _;
use raft::StateRole;
use raft::eraftpb::{self, EntryType, MessageType};

use crate::effect::{OutMessage, Role};
use crate::error::MessageError;
use crate::input::{Entry, EntryKind};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::message_bytes::{EncodedEntries, MessageBytes};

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

/// The replica that an encoded message names as its sender. `None` if the message is malformed.
#[must_use]
pub fn sender_of(bytes: &Bytes) -> Option<ReplicaId> {
    ReplicaId::new(decode(bytes).ok()?.from)
}

/// Encodes the messages of one `Ready`. Messages with the same entries share their encoding.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    encoded: Vec<(EntryRange, Arc<EncodedEntries>)>,
}

/// Identifies consecutive entries. In Raft, an entry's index and term determine all earlier
/// entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct EntryRange {
    count: usize,
    last_index: u64,
    last_term: u64,
}

impl Encoder {
    /// Encodes a message of raft-rs and appends it to `out`.
    ///
    /// With `batch_append`, raft-rs merges appends into one message of up to the whole in-flight
    /// window. This function splits such a message into valid appends of about
    /// [`MESSAGE_BYTES_MAX`], to limit head-of-line blocking.
    pub(crate) fn encode(&mut self, mut message: eraftpb::Message, out: &mut Vec<OutMessage>) {
        if message.msg_type != MessageType::MsgAppend || message.entries.is_empty() {
            push(&message, None, out);
            return;
        }
        let entries = message.take_entries();
        let mut rest = entries.as_slice();
        while !rest.is_empty() {
            let (piece, after) = rest.split_at(count_that_fits(rest));
            let last = &piece[piece.len() - 1];
            let range =
                EntryRange { count: piece.len(), last_index: last.index, last_term: last.term };
            push(&message, Some(self.encode_entries(range, piece)), out);
            (message.index, message.log_term) = (last.index, last.term);
            rest = after;
        }
    }

    fn encode_entries(
        &mut self,
        range: EntryRange,
        entries: &[eraftpb::Entry],
    ) -> Arc<EncodedEntries> {
        if let Some((_, encoded)) = self.encoded.iter().find(|(known, _)| *known == range) {
            return Arc::clone(encoded);
        }
        let encoded = Arc::new(EncodedEntries::new(entries));
        self.encoded.push((range, Arc::clone(&encoded)));
        encoded
    }
}

/// The number of leading entries that go into one message: at least one.
fn count_that_fits(entries: &[eraftpb::Entry]) -> usize {
    let mut bytes = 0;
    let fitting = entries.iter().take_while(|entry| {
        bytes += u64::from(entry.compute_size());
        bytes <= MESSAGE_BYTES_MAX
    });
    fitting.count().max(1)
}

fn push(
    message: &eraftpb::Message,
    entries: Option<Arc<EncodedEntries>>,
    out: &mut Vec<OutMessage>,
) {
    let Some(to) = ReplicaId::new(message.to) else {
        unreachable!("raft-rs sends to members only");
    };
    let Ok(rest) = message.write_to_bytes() else {
        unreachable!("proto3 has no required fields");
    };
    // Empty appends are bulk too. If one overtook earlier entries, the follower would see a gap.
    let bulk = message.msg_type == MessageType::MsgAppend;
    out.push(OutMessage { to, bulk, bytes: MessageBytes::new(entries, rest.into()) });
}
