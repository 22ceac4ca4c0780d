//! What the generated clients do for each kind of call.

use bytes::Bytes;
use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::codec::{AnyCodec, AnyMessage, decode};
use crate::{BoxFuture, BoxStream};

type Reply<'a, T> = BoxFuture<'a, Result<Response<T>, Status>>;

#[derive(Debug, Clone)]
pub(crate) struct Client<T>(Grpc<T>);

impl Client<Channel> {
    pub(crate) fn new(channel: Channel) -> Self {
        Self(Grpc::new(channel))
    }

    pub(crate) fn max_decoding_message_size(self, limit: usize) -> Self {
        Self(self.0.max_decoding_message_size(limit))
    }

    pub(crate) fn max_encoding_message_size(self, limit: usize) -> Self {
        Self(self.0.max_encoding_message_size(limit))
    }

    pub(crate) fn unary<Q, R>(&mut self, path: &'static str, request: Request<Q>) -> Reply<'_, R>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let reply = self.any_unary(path, request.map(|message| Box::new(message) as AnyMessage));
        Box::pin(async move {
            let (metadata, bytes, extensions) = reply.await?.into_parts();
            Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
        })
    }

    fn any_unary(&mut self, path: &'static str, request: Request<AnyMessage>) -> Reply<'_, Bytes> {
        Box::pin(async move {
            self.ready().await?;
            self.0.unary(request, PathAndQuery::from_static(path), AnyCodec).await
        })
    }

    pub(crate) fn server_streaming<Q, R>(
        &mut self,
        path: &'static str,
        request: Request<Q>,
    ) -> Reply<'_, Streaming<R>>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        Box::pin(async move {
            self.ready().await?;
            let path = PathAndQuery::from_static(path);
            self.0.server_streaming(request, path, ProstCodec::default()).await
        })
    }

    pub(crate) fn streaming<Q, R>(
        &mut self,
        path: &'static str,
        request: Request<BoxStream<Q>>,
    ) -> Reply<'_, Streaming<R>>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        Box::pin(async move {
            self.ready().await?;
            self.0.streaming(request, PathAndQuery::from_static(path), ProstCodec::default()).await
        })
    }

    async fn ready(&mut self) -> Result<(), Status> {
        let ready = self.0.ready().await;
        ready.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))
    }
}
