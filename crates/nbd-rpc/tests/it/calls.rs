//! Calls of each kind through the generated clients and servers, over TCP.

mod tls;

use bytes::Bytes;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::v1::raft_transport_client::RaftTransportClient;
use nbd_rpc::v1::raft_transport_server::{RaftTransport, RaftTransportServer};
use nbd_rpc::v1::session_client::SessionClient;
use nbd_rpc::v1::session_server::{Session, SessionServer};
use nbd_rpc::{Replies, not_begun, v1, why_not_begun};
use prost::Message;
use tokio::net::TcpListener;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::tokio_stream::{self, StreamExt as _};
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

/// The server's limit for messages in each direction.
const LIMIT: usize = 1 << 20;

struct Echo;

impl Session for Echo {
    /// Replies with a name that holds the command twice, and with the metadata `note`.
    async fn run(
        &self,
        request: Request<v1::RunRequest>,
    ) -> Result<Response<v1::RunReply>, Status> {
        let mut reply = Response::new(outcome(request.get_ref().command.repeat(2)));
        if let Some(note) = request.metadata().get("note") {
            reply.metadata_mut().insert("note", note.clone());
        }
        Ok(reply)
    }

    async fn describe(
        &self,
        _: Request<v1::DescribeRequest>,
    ) -> Result<Response<v1::DescribeReply>, Status> {
        Err(not_begun(v1::NotBegun::NoLeader, "no leader"))
    }

    async fn list(&self, _: Request<v1::ListRequest>) -> Result<Response<v1::ListReply>, Status> {
        Ok(Response::new(v1::ListReply::default()))
    }

    async fn describe_snapshot(
        &self,
        _: Request<v1::DescribeSnapshotRequest>,
    ) -> Result<Response<v1::DescribeSnapshotReply>, Status> {
        Ok(Response::new(v1::DescribeSnapshotReply::default()))
    }

    async fn get_writer(
        &self,
        _: Request<v1::GetWriterRequest>,
    ) -> Result<Response<v1::GetWriterReply>, Status> {
        Ok(Response::new(v1::GetWriterReply::default()))
    }

    async fn report_writer(
        &self,
        _: Request<v1::ReportWriterRequest>,
    ) -> Result<Response<v1::ReportWriterReply>, Status> {
        Ok(Response::new(v1::ReportWriterReply::default()))
    }

    async fn watch(
        &self,
        _: Request<v1::WatchRequest>,
    ) -> Result<Response<Replies<v1::ShardView>>, Status> {
        let view = |term| Ok(v1::ShardView { term, ..Default::default() });
        let views = [view(1), view(2), Err(Status::aborted("enough"))];
        Ok(Response::new(Box::pin(tokio_stream::iter(views))))
    }
}

impl RaftTransport for Echo {
    async fn deliver(
        &self,
        request: Request<Streaming<v1::DeliverFrame>>,
    ) -> Result<Response<Replies<v1::DeliverAck>>, Status> {
        let acks = request.into_inner().map(|frame| frame.map(|_| v1::DeliverAck::default()));
        Ok(Response::new(Box::pin(acks)))
    }
}

fn run(command: impl Into<Bytes>) -> v1::RunRequest {
    v1::RunRequest { target: None, command: command.into() }
}

fn outcome(name: Vec<u8>) -> v1::RunReply {
    let name = String::from_utf8(name).unwrap();
    let volume = v1::VolumeDescription { name, ..Default::default() };
    let outcome = Some(v1::command_outcome::Outcome::VolumeCreated(volume));
    v1::RunReply { result: Some(v1::run_reply::Result::Outcome(v1::CommandOutcome { outcome })) }
}

/// Starts a server that ends with the test's runtime.
async fn connect() -> Channel {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let sessions =
        SessionServer::new(Echo).max_decoding_message_size(LIMIT).max_encoding_message_size(LIMIT);
    let services = Routes::new(sessions).add_service(RaftTransportServer::new(Echo));
    let connections = Box::pin(nbd_rpc::incoming(listener).map(|tcp| tcp.map(Into::into)));
    tokio::spawn(nbd_rpc::serve(services, connections, Box::pin(std::future::pending())));
    nbd_rpc::channel(&address).unwrap().connect().await.unwrap()
}

/// Calls a method of `Session` with tonic's own client and codec, as earlier releases do.
async fn call_with_tonic(
    method: &str,
    request: impl Message + 'static,
) -> Result<v1::RunReply, Status> {
    let mut client = tonic::client::Grpc::new(connect().await);
    client.ready().await.unwrap();
    let path = PathAndQuery::try_from(format!("/cinderblock.v1.Session/{method}")).unwrap();
    Ok(client.unary(Request::new(request), path, ProstCodec::default()).await?.into_inner())
}

#[tokio::test]
async fn a_unary_call_carries_messages_and_metadata() {
    let mut client = SessionClient::new(connect().await);
    let mut request = Request::new(run(vec![7; 300_000]));
    request.metadata_mut().insert("note", "hello".parse().unwrap());
    let reply = client.run(request).await.unwrap();
    assert_eq!(reply.metadata().get("note").unwrap(), "hello");
    assert!(reply.into_inner() == outcome(vec![7; 600_000]));
    // These messages have no bytes at all.
    let reply = client.list(v1::ListRequest::default()).await.unwrap();
    assert_eq!(reply.into_inner(), v1::ListReply::default());
}

#[tokio::test]
async fn an_error_keeps_its_details() {
    let mut client = SessionClient::new(connect().await);
    let status = client.describe(v1::DescribeRequest::default()).await.unwrap_err();
    assert_eq!(why_not_begun(&status), Some(v1::NotBegun::NoLeader));
}

#[tokio::test]
async fn the_server_understands_the_codec_of_tonic() {
    assert_eq!(call_with_tonic("Run", run("ab")).await.unwrap(), outcome("abab".into()));
    // Field 1 is a number here, and a message in a `RunRequest`.
    let malformed = v1::ShardView { replica: 1, ..Default::default() };
    assert_eq!(call_with_tonic("Run", malformed).await.unwrap_err().code(), Code::Internal);
}

#[tokio::test]
async fn unknown_methods_and_services_are_unimplemented() {
    assert_eq!(call_with_tonic("Other", run("")).await.unwrap_err().code(), Code::Unimplemented);
    let mut client = AdminClient::new(connect().await);
    let status = client.status(v1::StatusRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
}

#[tokio::test]
async fn size_limits_apply_on_both_sides() {
    let mut client = SessionClient::new(connect().await);
    // The first request is too large, and the reply to the second.
    for bytes in [LIMIT + 1, LIMIT / 2 + 1] {
        let status = client.run(run(vec![0; bytes])).await.unwrap_err();
        assert_eq!(status.code(), Code::OutOfRange, "{bytes}: {status}");
    }
    let status = client.clone().max_decoding_message_size(10).run(run("12345678")).await;
    assert_eq!(status.unwrap_err().code(), Code::OutOfRange);
    assert!(client.clone().max_encoding_message_size(4).run(run("12345678")).await.is_err());
    assert!(client.run(run("12345678")).await.is_ok());
}

#[tokio::test]
async fn a_stream_of_replies_ends_with_its_status() {
    let mut client = SessionClient::new(connect().await);
    let mut views = client.watch(v1::WatchRequest::default()).await.unwrap().into_inner();
    for term in [1, 2] {
        assert_eq!(views.message().await.unwrap().unwrap().term, term);
    }
    assert_eq!(views.message().await.unwrap_err().code(), Code::Aborted);
}

#[tokio::test]
async fn streams_run_in_both_directions() {
    let mut client = RaftTransportClient::new(connect().await);
    let frames = tokio_stream::iter(vec![v1::DeliverFrame::default(); 3]);
    let acks = client.deliver(frames).await.unwrap().into_inner();
    assert_eq!(acks.collect::<Result<Vec<_>, _>>().await.unwrap().len(), 3);
}
