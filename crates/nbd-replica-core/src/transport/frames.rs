//! Encodes the frames of an outgoing stream, without copying large payloads.

use std::collections::VecDeque;

use bytes::{BufMut as _, Bytes, BytesMut};
use nbd_consensus::MessageBytes;
use nbd_rpc::deliver::put_prefix;
use nbd_rpc::padding;
use nbd_rpc::v1::deliver_frame::Frame;
use nbd_rpc::v1::{DeliverBatch, DeliverFrame, DeliverHello, RaftMessage, TraceNotes};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};

use super::limits::COPIED_PIECE_BYTES_MAX;
use super::outbox::QueuedMessage;

/// The number of the field `DeliverFrame.batch`.
const BATCH_FIELD: u32 = 2;

/// The number of the field `DeliverBatch.messages`.
const MESSAGES_FIELD: u32 = 1;

/// The number of the field `RaftMessage.message`.
const MESSAGE_FIELD: u32 = 4;

/// The encoded bytes that the connection has not taken yet.
#[derive(Debug, Default)]
pub(super) struct FrameEncoder {
    pieces: VecDeque<Bytes>,
    /// Collects short pieces, and follows `pieces`. Its memory is reused once it is sent.
    buffer: BytesMut,
}

impl FrameEncoder {
    pub(super) fn put_hello(&mut self, hello: DeliverHello) {
        self.put_frame(Frame::Hello(hello));
    }

    /// Appends a batch that has only padding.
    pub(super) fn put_padding(&mut self) {
        self.put_frame(Frame::Batch(DeliverBatch { messages: Vec::new(), padding: padding() }));
    }

    fn put_frame(&mut self, frame: Frame) {
        let frame = DeliverFrame { frame: Some(frame) };
        put_prefix(frame.encoded_len(), &mut self.buffer);
        frame.encode_raw(&mut self.buffer);
    }

    /// Appends a `DeliverFrame` with a batch of these messages.
    pub(super) fn put_batch(&mut self, messages: Vec<QueuedMessage>) {
        let messages: Vec<_> = messages.into_iter().map(WireMessage::new).collect();
        let batch_len = messages.iter().map(|message| field_len(MESSAGES_FIELD, message.len)).sum();
        put_prefix(field_len(BATCH_FIELD, batch_len), &mut self.buffer);
        self.put_field_head(BATCH_FIELD, batch_len);
        let pieces = messages.iter().flat_map(|message| message.bytes.pieces());
        let shared_len: usize = pieces.filter(|piece| !is_copied(piece)).map(Bytes::len).sum();
        self.buffer.reserve(batch_len - shared_len);
        for WireMessage { envelope, bytes, len } in messages {
            self.put_field_head(MESSAGES_FIELD, len);
            envelope.encode_raw(&mut self.buffer);
            self.put_field_head(MESSAGE_FIELD, bytes.len());
            bytes.pieces().for_each(|piece| self.put_piece(piece));
        }
    }

    /// Takes the next bytes of the stream.
    pub(super) fn next_piece(&mut self) -> Option<Bytes> {
        self.pieces.pop_front().or_else(|| self.take_buffer())
    }

    fn put_field_head(&mut self, field: u32, len: usize) {
        encode_key(field, WireType::LengthDelimited, &mut self.buffer);
        encode_varint(len as u64, &mut self.buffer);
    }

    fn put_piece(&mut self, piece: &Bytes) {
        if is_copied(piece) {
            self.buffer.put_slice(piece);
        } else {
            let before = self.take_buffer();
            self.pieces.extend(before.into_iter().chain([piece.clone()]));
        }
    }

    fn take_buffer(&mut self) -> Option<Bytes> {
        (!self.buffer.is_empty()).then(|| self.buffer.split().freeze())
    }
}

/// A `RaftMessage` whose field `message` is kept apart.
struct WireMessage {
    envelope: RaftMessage,
    bytes: MessageBytes,
    /// The encoded length of both.
    len: usize,
}

impl WireMessage {
    fn new(message: QueuedMessage) -> Self {
        let QueuedMessage { shard, from, to, bytes, traces, space } = message;
        let envelope = RaftMessage {
            shard: shard.0,
            from_replica: from.get(),
            to_replica: to.get(),
            crc32c: bytes.crc32c(),
            message: Bytes::new(),
            traces: TraceNotes { notes: traces }.encode_to_vec().into(),
            space,
        };
        let len = envelope.encoded_len() + field_len(MESSAGE_FIELD, bytes.len());
        Self { envelope, bytes, len }
    }
}

const fn is_copied(piece: &Bytes) -> bool {
    piece.len() <= COPIED_PIECE_BYTES_MAX
}

/// The encoded length of a field with `len` bytes of content.
fn field_len(field: u32, len: usize) -> usize {
    key_len(field) + encoded_len_varint(len as u64) + len
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;
    use nbd_model::checksum::crc32c;
    use nbd_model::{ReplicaId, ShardId};
    use nbd_rpc::v1::{SpaceReport, TraceNote};

    use super::*;

    #[test]
    fn the_generated_code_decodes_a_batch_whose_large_pieces_are_not_copied() {
        let lens = [0, 1, 127, COPIED_PIECE_BYTES_MAX, COPIED_PIECE_BYTES_MAX + 1, 128];
        let contents = lens.map(|len| Bytes::from(vec![7; len]));
        let notes = vec![TraceNote { index: 9, ..TraceNote::default() }];
        let space = Some(SpaceReport { applied: 8, ..SpaceReport::default() });
        let [from, to] = [1, 300].map(|id| ReplicaId::new(id).unwrap());
        let queued = |bytes: &Bytes| {
            let (bytes, traces) = (bytes.clone().into(), notes.clone());
            QueuedMessage { shard: ShardId(3), from, to, bytes, traces, space }
        };
        let mut encoder = FrameEncoder::default();
        encoder.put_batch(contents.iter().map(queued).collect());
        let pieces: Vec<_> = std::iter::from_fn(|| encoder.next_piece()).collect();
        assert_eq!(pieces.len(), 3);
        assert_eq!(pieces[1].as_ptr(), contents[4].as_ptr());

        let mut stream = Bytes::from(pieces.concat());
        assert_eq!((stream.get_u8(), stream.get_u32() as usize), (0, stream.len()));
        let expected = |message: Bytes| RaftMessage {
            shard: 3,
            from_replica: 1,
            to_replica: 300,
            crc32c: crc32c(&message),
            message,
            traces: TraceNotes { notes: notes.clone() }.encode_to_vec().into(),
            space,
        };
        let batch = DeliverBatch { messages: contents.map(expected).into(), ..<_>::default() };
        assert!(DeliverFrame::decode(stream).unwrap().frame == Some(Frame::Batch(batch)));
    }
}
