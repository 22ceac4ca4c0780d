//! The certificate decides who a peer is.

use nbd_model::checksum::crc32c;
use nbd_planted::{Fault, plant};
use nbd_rpc::Credentials;
use nbd_rpc::v1::RaftMessage;
use nbd_rpc::v1::deliver_frame::Frame;
use nbd_tls::{Identity, Role};
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request};

use super::receiving::{Call, frame, hello, message};
use super::*;

/// Node 1, which knows the nodes 2 and 3. All its callers have the certificate of `caller`.
async fn callee(caller: &str) -> Node {
    let mut one = Node::start(1).await;
    // Node 1 refuses its own streams to these addresses.
    one.set_peers([(2, one.address), (3, one.address)]);
    let identity = Identity {
        role: Role::Node,
        project: None,
        name: caller.to_owned(),
        serial: "01".to_owned(),
    };
    let credentials = Credentials::new(Some(identity));
    let service = InterceptedService::new(one.handle.service(), move |mut request: Request<()>| {
        request.extensions_mut().insert(credentials.clone());
        Ok(request)
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    one.address = listener.local_addr().unwrap();
    let server = nbd_rpc::server().add_service(service);
    tokio::spawn(server.serve_with_incoming(nbd_rpc::incoming(listener)));
    one
}

/// A Raft message that has only the field `from`, in an envelope from the replica `envelope`.
fn sent_by(envelope: u64, from: u8) -> RaftMessage {
    let bytes = Bytes::from(vec![3 << 3, from]);
    RaftMessage { from_replica: envelope, crc32c: crc32c(&bytes), message: bytes, ..message("") }
}

/// Whether node 1 refuses a false name in the hello, and a false sender inside a message.
async fn refuses_impostors() -> [bool; 2] {
    let begun = Call::begin(&callee("n3").await, frame(Frame::Hello(hello()))).await;
    let refuses_hello = begun.is_err_and(|status| status.code() == Code::PermissionDenied);
    let one = callee("n2").await;
    let call = Call::begin(&one, frame(Frame::Hello(hello()))).await.unwrap();
    // The damaged message ends the stream if the first one does not.
    call.send(vec![sent_by(2, 3), RaftMessage { crc32c: 0, ..sent_by(2, 2) }]).await;
    [refuses_hello, call.end().await.message().contains("another sender")]
}

#[tokio::test]
async fn a_node_cannot_speak_for_another() {
    assert_eq!(refuses_impostors().await, [true; 2]);
    plant(Some(Fault::IdentityFromMessage));
    assert_eq!(refuses_impostors().await, [false; 2]);
}

#[tokio::test]
async fn only_the_own_replica_id_and_a_new_one_are_accepted() {
    let mut one = callee("n2").await;
    let call = Call::begin(&one, frame(Frame::Hello(hello()))).await.unwrap();
    let (of_n3, removed, new) = (sent_by(3, 3), sent_by(5, 5), sent_by(NEXT_REPLICA, 9));
    call.send(vec![of_n3, removed, new.clone(), sent_by(2, 2)]).await;
    assert_eq!(one.message().await, new.message);
    assert_eq!(one.message().await, sent_by(2, 2).message);
}
