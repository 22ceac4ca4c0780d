//! What the generated servers do for each kind of call.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use prost::Message;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::codegen::{Service, http};
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::codec::{AnyCodec, AnyMessage, decode};
use crate::{BoxFuture, Replies};

pub type HttpRequest = http::Request<Body>;
pub type HttpReply = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;
pub type Reply<'a, T> = BoxFuture<'a, Result<Response<T>, Status>>;

/// A method of the service `S`.
type Method<S, Q, R> = for<'a> fn(&'a S, Request<Q>) -> Reply<'a, R>;

/// Serves the calls of `S`, which is the trait object of a service.
pub struct Server<S: ?Sized> {
    service: Arc<S>,
    limits: SizeLimits,
}

impl<S: ?Sized + Send + Sync + 'static> Server<S> {
    pub fn new(service: Arc<S>) -> Self {
        Self { service, limits: SizeLimits::default() }
    }

    pub const fn max_decoding_message_size(mut self, limit: usize) -> Self {
        self.limits.decoding = Some(limit);
        self
    }

    pub const fn max_encoding_message_size(mut self, limit: usize) -> Self {
        self.limits.encoding = Some(limit);
        self
    }

    pub fn unary<Q, R>(&self, request: HttpRequest, method: Method<S, Q, R>) -> HttpReply
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
    {
        let service = Arc::clone(&self.service);
        let handler = Handler::new(move |request: Request<Bytes>| {
            Box::pin(async move {
                let (metadata, extensions, bytes) = request.into_parts();
                let request = Request::from_parts(metadata, extensions, decode(bytes)?);
                Ok(method(&service, request).await?.map(|reply| Box::new(reply) as AnyMessage))
            })
        });
        any_unary(self.limits, handler, request)
    }

    pub(crate) fn server_streaming<Q, R>(
        &self,
        request: HttpRequest,
        method: Method<S, Q, Replies<R>>,
    ) -> HttpReply
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
    {
        let (mut grpc, handler) = (self.limits.grpc(ProstCodec::default()), self.handler(method));
        Box::pin(async move { Ok(grpc.server_streaming(handler, request).await) })
    }

    pub(crate) fn streaming<Q, R>(
        &self,
        request: HttpRequest,
        method: Method<S, Streaming<Q>, Replies<R>>,
    ) -> HttpReply
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
    {
        let (mut grpc, handler) = (self.limits.grpc(ProstCodec::default()), self.handler(method));
        Box::pin(async move { Ok(grpc.streaming(handler, request).await) })
    }

    fn handler<Q: Send + 'static, R: 'static>(&self, method: Method<S, Q, R>) -> Handler<Q, R> {
        let service = Arc::clone(&self.service);
        Handler::new(move |request| Box::pin(async move { method(&service, request).await }))
    }
}

impl<S: ?Sized> Clone for Server<S> {
    fn clone(&self) -> Self {
        Self { service: Arc::clone(&self.service), limits: self.limits }
    }
}

impl<S: ?Sized> fmt::Debug for Server<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("limits", &self.limits).finish_non_exhaustive()
    }
}

/// The reply to a call that this version does not know.
pub fn unimplemented() -> HttpReply {
    Box::pin(std::future::ready(Ok(Status::unimplemented("").into_http())))
}

fn any_unary(
    limits: SizeLimits,
    handler: Handler<Bytes, AnyMessage>,
    request: HttpRequest,
) -> HttpReply {
    Box::pin(async move { Ok(limits.grpc(AnyCodec).unary(handler, request).await) })
}

/// The maximum sizes of messages. `None` is tonic's default.
#[derive(Debug, Clone, Copy, Default)]
struct SizeLimits {
    decoding: Option<usize>,
    encoding: Option<usize>,
}

impl SizeLimits {
    fn grpc<C: Codec>(self, codec: C) -> Grpc<C> {
        Grpc::new(codec).apply_max_message_size_config(self.decoding, self.encoding)
    }
}

type Answer<Q, R> = Box<dyn FnOnce(Request<Q>) -> Reply<'static, R> + Send>;

/// Answers one request. tonic expects a [`Service`], but calls it only once.
struct Handler<Q, R>(Option<Answer<Q, R>>);

impl<Q, R> Handler<Q, R> {
    fn new(answer: impl FnOnce(Request<Q>) -> Reply<'static, R> + Send + 'static) -> Self {
        Self(Some(Box::new(answer)))
    }
}

impl<Q, R> Service<Request<Q>> for Handler<Q, R> {
    type Response = Response<R>;
    type Error = Status;
    type Future = Reply<'static, R>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Q>) -> Self::Future {
        self.0.take().expect("tonic calls a handler once")(request)
    }
}
