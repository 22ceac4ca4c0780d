//! One codec for all unary calls, so that tonic's code for them is compiled once.

use bytes::{Buf as _, Bytes};
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// A message of any type.
pub(crate) type AnyMessage = Box<dyn Encode>;

/// The part of [`Message`] that sending needs, as a trait object.
pub(crate) trait Encode: Send + Sync {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>);
}

impl<M: Message> Encode for M {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) {
        self.encode_raw(buffer);
    }
}

/// Sends any message, and receives the bytes of a message for [`decode`]. It copies no more than
/// tonic's own codec.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AnyCodec;

impl Codec for AnyCodec {
    type Encode = AnyMessage;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for AnyCodec {
    type Item = AnyMessage;
    type Error = Status;

    fn encode(&mut self, message: AnyMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_into(buffer);
        Ok(())
    }
}

impl Decoder for AnyCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// Decodes a received message. Its fields of type `bytes` share the memory of `bytes`.
pub(crate) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    // gRPC prescribes this code for a message that cannot be parsed.
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}
