//! The call `RaftTransport.Deliver` for a caller that encodes the frames itself.
//!
//! The generated client copies each message into a buffer of tonic. This call sends the caller's
//! buffers as they are, so entries need no copy. The bytes on the wire are ordinary gRPC.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes, BytesMut};
use hyper::body::Frame;
use tonic::body::Body;
use tonic::codec::Codec as _;
use tonic::codegen::http::header::{CONTENT_TYPE, TE};
use tonic::codegen::{Service as _, http};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::v1::DeliverAck;
use crate::{BoxFuture, BoxStream, MESSAGE_BYTES_MAX};

const PATH: &str = "/cinderblock.v1.RaftTransport/Deliver";

/// Appends what gRPC puts before a message of `len` bytes: a flag for compression, and the length.
///
/// # Panics
/// If `len` exceeds [`MESSAGE_BYTES_MAX`].
pub fn put_prefix(len: usize, out: &mut BytesMut) {
    assert!(len <= MESSAGE_BYTES_MAX, "a gRPC message of {len} bytes is too long");
    out.put_u8(0);
    out.put_uint(len as u64, 4);
}

/// Opens the stream. `frames` yields the bytes of `DeliverFrame`s, each after its
/// [prefix](put_prefix), in pieces of any size.
///
/// # Errors
/// The connection fails, or the peer refuses the call.
#[must_use]
pub fn call(
    mut channel: Channel,
    frames: BoxStream<Bytes>,
) -> BoxFuture<'static, Result<Streaming<DeliverAck>, Status>> {
    Box::pin(async move {
        let request = http::Request::post(PATH)
            .version(http::Version::HTTP_2)
            .header(TE, "trailers")
            .header(CONTENT_TYPE, "application/grpc")
            .body(Body::new(EncodedBody(frames)))
            .expect("the path and the headers are valid");
        let failed = |error| Status::from_error(Box::new(error));
        poll_fn(|context| channel.poll_ready(context)).await.map_err(failed)?;
        let (head, body) = channel.call(request).await.map_err(failed)?.into_parts();
        let decoder = ProstCodec::<DeliverAck, DeliverAck>::default().decoder();
        // A call that ends at once has its status in the headers.
        match Status::from_header_map(&head.headers) {
            Some(status) if status.code() == Code::Ok => Ok(Streaming::new_empty(decoder, body)),
            Some(status) => Err(status),
            None => {
                let limit = Some(MESSAGE_BYTES_MAX);
                Ok(Streaming::new_response(decoder, body, head.status, None, limit))
            }
        }
    })
}

struct EncodedBody(BoxStream<Bytes>);

impl hyper::body::Body for EncodedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.as_mut().poll_next(context).map(|piece| piece.map(|piece| Ok(Frame::data(piece))))
    }
}
