//! Mutual TLS between one caller and one node.
//!
//! Both run on the test's thread, so a planted fault affects both. Each safety rule has a function
//! that returns whether the rule holds. It must hold without its fault, and break with it.

use std::fs;
use std::time::Duration;

use nbd_ca::{Authority, BALANCER, Mode, Node, Policy, Setup};
use nbd_planted::{Fault, plant};
use nbd_rpc::{OwnRole, Security, reason};
use nbd_tls::Tls;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;

use super::*;

const DEADLINE: Duration = Duration::from_secs(30);

/// How long a test with a planted fault waits for the close that a correct program makes at once.
const PLANTED_WAIT: Duration = Duration::from_millis(300);

struct Ca {
    authority: Authority,
    _directory: TempDir,
}

/// One process, whose directory the test reloads.
struct Side {
    tls: Tls,
    security: Security,
}

impl Ca {
    fn new(mode: Mode) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let nodes = ["n1", "n2"].map(|name| Node { name: name.into(), hosts: Vec::new() }).into();
        let (cluster, policy) = ("demo".to_owned(), Policy::all(mode));
        let setup = Setup { cluster, nodes, policy, ..Setup::default() };
        Self {
            authority: Authority::init(directory.path(), &setup).unwrap(),
            _directory: directory,
        }
    }

    fn side(&self, holder: &str, role: OwnRole) -> Side {
        let tls = Tls::open(&self.authority.directory(holder)).unwrap();
        Side { security: Security::new(Some(tls.clone()), &"demo".parse().unwrap(), role), tls }
    }

    fn node(&self, name: &str) -> Side {
        self.side(name, OwnRole::Node(name.parse().unwrap()))
    }
}

impl Side {
    fn set_mode(&self, mode: Mode) {
        fs::write(self.tls.dir().join("policy.toml"), Policy::all(mode).to_string()).unwrap();
        self.tls.reload();
    }

    fn plain(&self) -> Vec<v1::PlainConnections> {
        self.security.status().unwrap().plain
    }
}

/// Serves [`Echo`] until the test's runtime ends, and returns the address.
async fn serve(security: &Security) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, security) = (listener.local_addr().unwrap().to_string(), security.clone());
    let (accepted, connections) = mpsc::channel(16);
    tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let mut first = [0];
            if tcp.peek(&mut first).await.is_ok_and(|count| count > 0)
                && let Some(connection) = security.accept(tcp, first[0]).await
            {
                accepted.send(Ok(connection)).await.unwrap();
            }
        }
    });
    let services =
        Routes::new(SessionServer::new(Echo)).add_service(RaftTransportServer::new(Echo));
    let connections = Box::pin(ReceiverStream::new(connections));
    tokio::spawn(nbd_rpc::serve(services, connections, Box::pin(std::future::pending())));
    address
}

fn channel(security: &Security, node: &str, address: &str) -> Channel {
    let node = node.parse().unwrap();
    nbd_rpc::channel(address).unwrap().secured(security, Some(&node)).connect_lazy()
}

async fn call(channel: &Channel) -> Result<(), String> {
    let reply = SessionClient::new(channel.clone()).list(v1::ListRequest::default()).await;
    reply.map(drop).map_err(|status| reason(&status))
}

/// Opens a call that lasts as long as its connection.
async fn open_stream(channel: &Channel) -> Streaming<v1::DeliverAck> {
    let mut client = RaftTransportClient::new(channel.clone());
    client.deliver(tokio_stream::pending::<v1::DeliverFrame>()).await.unwrap().into_inner()
}

async fn ends_within(limit: Duration, mut stream: Streaming<v1::DeliverAck>) -> bool {
    timeout(limit, stream.message()).await.is_ok_and(|message| message.is_err())
}

#[tokio::test]
async fn a_caller_verifies_the_name_of_the_node() {
    let ca = Ca::new(Mode::Require);
    let (caller, address) = (ca.node("n2").security, serve(&ca.node("n1").security).await);
    call(&channel(&caller, "n1", &address)).await.unwrap();
    let any = nbd_rpc::channel(&address).unwrap().secured(&caller, None).connect_lazy();
    call(&any).await.unwrap();
    let error = call(&channel(&caller, "n3", &address)).await.unwrap_err();
    assert!(error.contains("for another name"), "{error}");

    let address = serve(&ca.side(BALANCER, OwnRole::Balancer).security).await;
    let any = nbd_rpc::channel(&address).unwrap().secured(&caller, None).connect_lazy();
    assert!(call(&any).await.is_err(), "a load balancer is no node");
}

/// Whether each side refuses a new plain connection, and closes an open one.
async fn r2_holds(wait: Duration) -> [bool; 4] {
    let (ca, old_program) = (Ca::new(Mode::Allow), Security::default());
    let (caller, node) = (ca.node("n2"), ca.node("n1"));
    let (old_node, address) = (serve(&old_program).await, serve(&node.security).await);
    let outgoing = open_stream(&channel(&caller.security, "n1", &old_node)).await;
    let incoming = open_stream(&channel(&old_program, "n1", &address)).await;
    caller.set_mode(Mode::Require);
    node.set_mode(Mode::Require);
    [
        call(&channel(&caller.security, "n1", &old_node)).await.is_err(),
        call(&channel(&old_program, "n1", &address)).await.is_err(),
        ends_within(wait, outgoing).await,
        ends_within(wait, incoming).await,
    ]
}

#[tokio::test]
async fn require_leaves_no_plain_connection() {
    assert_eq!(r2_holds(DEADLINE).await, [true; 4]);
    plant(Some(Fault::FallbackUnderRequire));
    assert_eq!(r2_holds(PLANTED_WAIT).await, [false; 4]);
}

/// Whether the side that learns of the other's revocation closes the connection. Both are tried.
async fn r5_holds(wait: Duration) -> [bool; 2] {
    let mut closes = [false; 2];
    for (revoked, closes) in ["n1", "n2"].into_iter().zip(&mut closes) {
        let ca = Ca::new(Mode::Require);
        let (node, caller) = (ca.node("n1"), ca.node("n2"));
        let address = serve(&node.security).await;
        let stream = open_stream(&channel(&caller.security, "n1", &address)).await;
        ca.authority.revoke(revoked).unwrap();
        let informed = if revoked == "n1" { &caller } else { &node };
        informed.tls.reload();
        *closes = ends_within(wait, stream).await;
        let error = call(&channel(&caller.security, "n1", &address)).await.unwrap_err();
        assert!(error.contains("revoked"), "{error}");
    }
    closes
}

#[tokio::test]
async fn a_revoked_node_has_no_connection() {
    assert_eq!(r5_holds(DEADLINE).await, [true; 2]);
    plant(Some(Fault::RevokedStaysConnected));
    assert_eq!(r5_holds(PLANTED_WAIT).await, [false; 2]);
}

#[tokio::test]
async fn allow_survives_a_wrong_directory_and_changes_to_tls_once_it_is_corrected() {
    let (ca, foreign) = (Ca::new(Mode::Allow), Ca::new(Mode::Allow));
    let (node, copy) = (ca.node("n1"), tempfile::tempdir().unwrap());
    let address = serve(&node.security).await;
    for (source, holder, expected) in
        [(&foreign, "n2", "foreign CA"), (&ca, BALANCER, "give it that of n2")]
    {
        source.authority.install(holder, copy.path()).unwrap();
        let (tls, role) = (Tls::open(copy.path()).unwrap(), OwnRole::Node("n2".parse().unwrap()));
        let security = Security::new(Some(tls.clone()), &"demo".parse().unwrap(), role);
        let caller = Side { tls, security };
        let channel = channel(&caller.security, "n1", &address);
        let stream = open_stream(&channel).await;
        let [plain] = &caller.plain()[..] else { panic!("{:?}", caller.plain()) };
        assert_eq!((plain.incoming, &plain.peer, plain.count), (false, &address, 1));
        assert!(plain.reason.contains(expected), "{plain:?}");
        assert!(node.plain()[0].incoming);

        ca.authority.install("n2", copy.path()).unwrap();
        caller.tls.reload();
        assert!(ends_within(DEADLINE, stream).await);
        let emptied = async {
            while call(&channel).await.is_err() || !node.plain().is_empty() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(DEADLINE, emptied).await.unwrap();
        assert_eq!(caller.plain(), []);
    }
}

#[tokio::test]
async fn an_alert_from_an_unverified_server_revokes_nothing() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    const CERTIFICATE_REVOKED: [u8; 7] = [21, 3, 3, 0, 2, 2, 44];
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            stream.write_all(&CERTIFICATE_REVOKED).await.unwrap();
            // Closing with unread data would reset the connection before the alert is read.
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
    });
    let ca = Ca::new(Mode::Require);
    let mut client = SessionClient::new(channel(&ca.node("n2").security, "n1", &address));
    let status = client.list(v1::ListRequest::default()).await.unwrap_err();
    assert!(nbd_rpc::is_denied(&status) && !nbd_rpc::is_revoked(&status), "{status}");
}

#[tokio::test]
async fn a_caller_can_tell_a_denial_from_a_node_that_is_down() {
    let (ca, foreign) = (Ca::new(Mode::Require), Ca::new(Mode::Require));
    let address = serve(&ca.node("n1").security).await;
    let is_denied = async |security: &Security, address: &str| {
        let mut client = SessionClient::new(channel(security, "n1", address));
        nbd_rpc::is_denied(&client.list(v1::ListRequest::default()).await.unwrap_err())
    };
    assert!(is_denied(&Security::default(), &address).await);
    assert!(is_denied(&foreign.node("n2").security, &address).await);
    assert!(is_denied(&ca.side(nbd_ca::CONTROL, OwnRole::Control).security, &address).await);
    let closed = format!("127.0.0.1:{}", nbd_testkit::free_port());
    assert!(!is_denied(&ca.node("n2").security, &closed).await);
}

#[tokio::test]
async fn off_connects_plain_but_an_operator_never_does() {
    let ca = Ca::new(Mode::Off);
    let (caller, address) = (ca.node("n2"), serve(&ca.node("n1").security).await);
    let _stream = open_stream(&channel(&caller.security, "n1", &address)).await;
    assert!(caller.plain()[0].reason.contains("off"));
    let (operator, old_node) =
        (ca.side("n2", OwnRole::Operator), serve(&Security::default()).await);
    let error = call(&channel(&operator.security, "n1", &old_node)).await.unwrap_err();
    assert!(error.contains("does not answer with TLS"), "{error}");
}
