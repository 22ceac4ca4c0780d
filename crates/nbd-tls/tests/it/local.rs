//! Connections over a Unix socket.

use nbd_ca::BALANCER;
use nbd_tls::{Port, Protocol, Reason, Refusal, Stream, Tls, local};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::support::{Ca, works};

async fn attach(server: &Tls, client: &Tls) -> (Result<Stream, Refusal>, Stream) {
    let ends = <[_; 2]>::from(UnixStream::pair().unwrap());
    let [near, far] = ends.map(|end| local::in_place_of_tcp(end).unwrap());
    let (accepted, connected) = tokio::join!(
        server.accept(near, Port::Nbd),
        client.connect(far, "localhost", Protocol::Nbd)
    );
    (accepted, connected.unwrap())
}

#[tokio::test]
async fn the_bytes_after_the_handshake_are_plain_and_complete() {
    let ca = Ca::new();
    let (server, mut client) = attach(&ca.process(BALANCER), &ca.client("alice")).await;
    let (mut server, data) = (server.unwrap(), Vec::from_iter((0..=250).cycle().take(3 << 20)));
    assert_eq!(server.peer().unwrap().name, "alice");
    let send = async {
        client.write_all(&data).await.unwrap();
        client.shutdown().await.unwrap();
    };
    let receive = async {
        let (mut first, mut all) = ([9; 4], Vec::new());
        server.tcp().peek(&mut first).await.unwrap();
        server.read_to_end(&mut all).await.unwrap();
        (first, all)
    };
    let ((), (first, all)) = tokio::join!(send, receive);
    assert!(first == [0, 1, 2, 3] && all == data);
}

#[tokio::test]
async fn a_revocation_closes_the_connection_and_refuses_the_next_one() {
    let ca = Ca::new();
    let (server, alice) = (ca.process(BALANCER), ca.client("alice"));
    let (accepted, connected) = attach(&server, &alice).await;
    let mut open = (accepted.unwrap(), connected);
    assert!(works(&mut open).await);
    open.1.write_u8(7).await.unwrap();
    ca.authority.revoke("alice").unwrap();
    server.reload();
    assert!(open.0.read_u8().await.is_err() && open.1.read_u8().await.is_err());

    let (accepted, connected) = attach(&server, &alice).await;
    let refusals = [accepted.unwrap_err(), connected.confirmed().await.unwrap_err()];
    assert_eq!(refusals.map(|it| it.reason), [Reason::Revoked; 2]);
}
