//! An encoded message that shares its entries with the log and with messages to other followers.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use nbd_model::checksum::{Crc32c, crc32c};
use protobuf::wire_format::WireType;
use protobuf::{CodedOutputStream, Message as _, ProtobufResult, rt};
use raft::eraftpb;

/// The number of the field `entries` in a message of raft-rs.
const ENTRIES_FIELD: u32 = 7;

/// The number of the field `data` in an entry of raft-rs.
const DATA_FIELD: u32 = 4;

/// The most bytes that an encoded entry has beside its data and context.
const ENTRY_HEAD_BYTES_MAX: usize = 40;

/// The bytes of an encoded message, in pieces.
///
/// Protobuf allows fields in any order. The entries come first, so that messages to different
/// followers begin with the same bytes. One pass over the entries then serves all their checksums.
#[derive(Debug, Clone)]
pub struct MessageBytes {
    entries: Option<Arc<EncodedEntries>>,
    /// All other fields.
    rest: Bytes,
}

/// The field `entries` of a message.
#[derive(Debug)]
pub(crate) struct EncodedEntries {
    /// For each entry: its tags, lengths and numbers, and then its data.
    pieces: Vec<Bytes>,
    len: usize,
    /// Computed on first use, which may be outside the group's task.
    checksum: OnceLock<Crc32c>,
}

impl MessageBytes {
    pub(crate) const fn new(entries: Option<Arc<EncodedEntries>>, rest: Bytes) -> Self {
        Self { entries, rest }
    }

    /// The length of the whole message.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.as_ref().map_or(0, |entries| entries.len) + self.rest.len()
    }

    /// Whether the message has no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The pieces of the message, in order.
    pub fn pieces(&self) -> impl Iterator<Item = &Bytes> {
        self.entries.iter().flat_map(|entries| &entries.pieces).chain([&self.rest])
    }

    /// The CRC32C of the whole message.
    #[must_use]
    pub fn crc32c(&self) -> u32 {
        let Some(entries) = &self.entries else { return crc32c(&self.rest) };
        let mut checksum = entries.checksum().clone();
        checksum.update(&self.rest);
        checksum.finish()
    }

    /// The whole message in one buffer. Copies the entries.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        if self.entries.is_none() {
            return self.rest.clone();
        }
        let mut bytes = Vec::with_capacity(self.len());
        self.pieces().for_each(|piece| bytes.extend_from_slice(piece));
        bytes.into()
    }
}

impl From<Bytes> for MessageBytes {
    fn from(bytes: Bytes) -> Self {
        Self::new(None, bytes)
    }
}

impl PartialEq for MessageBytes {
    fn eq(&self, other: &Self) -> bool {
        self.pieces().flatten().eq(other.pieces().flatten())
    }
}

impl Eq for MessageBytes {}

impl EncodedEntries {
    /// Encodes entries without copying their data.
    pub(crate) fn new(entries: &[eraftpb::Entry]) -> Self {
        let mut heads = Vec::with_capacity(entries.len() * ENTRY_HEAD_BYTES_MAX);
        let mut ends = Vec::with_capacity(entries.len());
        for entry in entries {
            let written = write_head(entry, &mut heads);
            assert!(written.is_ok(), "writing to memory does not fail");
            ends.push(heads.len());
        }
        let mut heads = Bytes::from(heads);
        let (mut pieces, mut start) = (Vec::with_capacity(2 * entries.len()), 0);
        for (entry, end) in entries.iter().zip(ends) {
            pieces.extend([heads.split_to(end - start), entry.data.clone()]);
            start = end;
        }
        let len = pieces.iter().map(Bytes::len).sum();
        Self { pieces, len, checksum: OnceLock::new() }
    }

    fn checksum(&self) -> &Crc32c {
        self.checksum.get_or_init(|| {
            let mut checksum = Crc32c::new();
            self.pieces.iter().for_each(|piece| checksum.update(piece));
            checksum
        })
    }
}

/// Writes all bytes of an entry's field that precede the entry's data.
fn write_head(entry: &eraftpb::Entry, out: &mut Vec<u8>) -> ProtobufResult<()> {
    let others = eraftpb::Entry { data: Bytes::new(), ..entry.clone() };
    let mut stream = CodedOutputStream::vec(out);
    stream.write_tag(ENTRIES_FIELD, WireType::WireTypeLengthDelimited)?;
    stream.write_raw_varint32(others.compute_size() + rt::bytes_size(DATA_FIELD, &entry.data))?;
    others.write_to_with_cached_sizes(&mut stream)?;
    stream.write_tag(DATA_FIELD, WireType::WireTypeLengthDelimited)?;
    stream.write_raw_varint64(entry.data.len() as u64)?;
    stream.flush()
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{EntryType, Message, MessageType};

    use super::*;
    use crate::codec::{self, Encoder};

    fn append(to: u64, term: u64, lens: &[usize]) -> Message {
        let entry = |(index, &len): (u64, &usize)| eraftpb::Entry {
            entry_type: if len == 1 { EntryType::EntryConfChange } else { EntryType::EntryNormal },
            index,
            term,
            data: vec![index.to_le_bytes()[0]; len].into(),
            ..eraftpb::Entry::default()
        };
        let entries = (1 << 40..).zip(lens).map(entry).collect();
        Message { msg_type: MessageType::MsgAppend, to, term, entries, ..Message::default() }
    }

    fn encode(messages: &[Message]) -> Vec<MessageBytes> {
        let (mut encoder, mut out) = (Encoder::default(), Vec::new());
        messages.iter().for_each(|message| encoder.encode(message.clone(), &mut out));
        out.into_iter().map(|message| message.bytes).collect()
    }

    #[test]
    fn the_pieces_are_the_message_and_match_its_checksum() {
        let lens = [0, 1, 100, 127, 128, 16_383, 16_384, 0];
        let messages = [
            append(2, 5, &lens),
            append(3, 5, &lens),
            append(4, 5, &lens[..3]),
            append(5, 6, &lens),
            append(6, 5, &[]),
        ];
        for (message, encoded) in messages.iter().zip(encode(&messages)) {
            let bytes = encoded.to_bytes();
            assert_eq!(&codec::decode(&bytes).unwrap(), message);
            assert_eq!((encoded.len(), encoded.crc32c()), (bytes.len(), crc32c(&bytes)));
        }
    }

    #[test]
    fn followers_share_the_encoded_entries_and_no_data_is_copied() {
        let first = append(2, 5, &[4096, 1 << 20]);
        let encoded = encode(&[first.clone(), Message { to: 3, ..first.clone() }]);
        assert_eq!(encoded.len(), 4, "each entry fills a message");
        for (at, entry) in first.entries.iter().enumerate() {
            let [one, other] = [at, at + 2].map(|at| encoded[at].entries.as_ref().unwrap());
            assert!(Arc::ptr_eq(one, other));
            assert_eq!(one.pieces[1].as_ptr(), entry.data.as_ptr());
        }
    }
}
