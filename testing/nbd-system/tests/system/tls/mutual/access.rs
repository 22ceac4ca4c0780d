//! Callers with each kind of certificate, and with none, try each service of a node.

use nbd_ca::{BALANCER, CONTROL, Mode, Role, Validity};
use nbd_front::{ReceiveStatus, RelayStream};
use nbd_model::{Epoch, Owner, SessionId, VolumeId};
use nbd_net::Connector;
use nbd_relay::{AttachReply, Caller, FromCaller, FromLeader, Hello};
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::v1::deliver_frame::Frame;
use nbd_rpc::v1::raft_transport_client::RaftTransportClient;
use nbd_rpc::{Callee, OwnRole, Security, reason, v1};
use nbd_testkit::Cluster;
use nbd_tls::Tls;
use tonic::codegen::{Service as _, http, tokio_stream};
use tonic::transport::Channel;
use tonic::{Code, Status};
use xxhash_rust::xxh3::xxh3_64;

use super::{policy, wait_line};
use crate::balancer::support::start;

/// A node with a valid certificate that has no replica.
const STRANGER: &str = "stranger";

/// The callers, in the order of the columns of [`CALLS`].
const HOLDERS: [&str; 5] = [STRANGER, BALANCER, CONTROL, "root", "alice"];

/// An `x` allows the call for a node, a load balancer, the control API, an administrator, a client.
const CALLS: [(&str, &str); 18] = [
    ("RaftTransport/Deliver", "x----"),
    ("Chunks/Blocks", "x----"),
    ("Chunks/Fetch", "x----"),
    ("Session/Run", "xx---"),
    ("Session/Watch", "xx---"),
    ("TlsReports/ReportTls", "xx---"),
    ("Control/GetNode", "xxxx-"),
    ("Control/GetDiagnostics", "x-xx-"),
    ("Control/DeleteVolume", "x-xx-"),
    ("Admin/Status", "x-xx-"),
    ("Admin/RemoveReplica", "x-xx-"),
    ("Admin/Formation", "x----"),
    ("Admin/Host", "x----"),
    ("Admin/Join", "x----"),
    ("Admin/Promote", "x----"),
    ("Admin/MayRestart", "x----"),
    ("Admin/PrepareFormatLevel", "x----"),
    ("Unknown/Call", "x----"),
];

/// One node of a cluster, as a caller sees it.
struct Port {
    security: Security,
    address: String,
}

impl Port {
    /// `holder` names the caller's certificate.
    fn of(cluster: &Cluster, index: usize, holder: Option<&str>) -> Self {
        let tls =
            holder.map(|name| Tls::open_client(&cluster.authority().directory(name)).unwrap());
        let (host, port) = cluster.at(index).grpc_address();
        let security = Security::new(tls, &"test".parse().unwrap(), OwnRole::Operator);
        Self { security, address: format!("{host}:{port}") }
    }

    fn channel(&self) -> Channel {
        nbd_rpc::channel(&self.address).unwrap().secured(&self.security, None).connect_lazy()
    }

    /// Sends `hello` on a new relay. Returns the node's reply, or why the relay has ended.
    async fn relay(&self, hello: Hello) -> Result<AttachReply, String> {
        let text = |error: std::io::Error| error.to_string();
        let callee = Callee { address: self.address.clone(), node: None };
        let connector = Connector::default();
        let mut relay =
            RelayStream::connect(&self.security, &connector, &callee).await.map_err(text)?;
        if let Some(body) = FromCaller::Hello(hello).put(relay.output().buffer()) {
            relay.output().push(body);
        }
        loop {
            match relay.next_frame().unwrap().map(|frame| FromLeader::decode(frame).unwrap()) {
                Some(FromLeader::AttachReply(reply)) => return Ok(reply),
                Some(FromLeader::End { reason }) => return Err(reason),
                _ => {}
            }
            relay.try_send().map_err(text)?;
            relay.ready(true).await.map_err(text)?;
            if relay.receive().map_err(text)? == ReceiveStatus::End {
                return Err("closed".to_owned());
            }
        }
    }
}

/// Calls a method without a message, and returns the code of the failure.
async fn call_empty(mut channel: Channel, method: &str) -> Code {
    let request = http::Request::post(format!("/cinderblock.v1.{method}"))
        .header("content-type", "application/grpc")
        .body(tonic::body::Body::empty());
    std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let reply = channel.call(request.unwrap()).await.unwrap();
    Status::from_header_map(reply.headers()).unwrap().code()
}

/// The hello of a session that the process `via` serves, and that `owner` owns.
fn hello(session: u128, via: &str, owner: &str) -> Hello {
    Hello {
        cluster: "test".to_owned(),
        shard: 0,
        session: SessionId(session),
        epoch: Epoch(1),
        volume: VolumeId(1),
        owner: Owner { node: xxh3_64(owner.as_bytes()), incarnation: 0 },
        caller: Caller { via: via.to_owned(), ..Caller::default() },
        forward: true,
    }
}

fn cluster() -> Cluster {
    let cluster = start(Cluster::builder().replicas(3).tls(policy(Mode::Require)));
    for (role, name) in [(Role::Node, STRANGER), (Role::Admin, "root"), (Role::Client, "alice")] {
        cluster.authority().issue(role, name, &[], Validity::default()).unwrap();
    }
    drop(cluster.at(0).connect("volume").unwrap());
    cluster
}

#[tokio::test]
async fn the_certificate_decides_what_a_caller_may_do() {
    let cluster = cluster();
    check_roles(&cluster).await;
    check_plain_callers(&cluster).await;
    // A follower checks a call before it forwards the call, and the leader checks its own callers.
    for index in 0..3 {
        check_names(&cluster, index).await;
    }
}

async fn check_roles(cluster: &Cluster) {
    for (column, holder) in HOLDERS.into_iter().enumerate() {
        let channel = Port::of(cluster, 0, Some(holder)).channel();
        for (method, allowed) in CALLS {
            let code = call_empty(channel.clone(), method).await;
            let is_allowed = allowed.as_bytes()[column] == b'x';
            assert_eq!(code != Code::PermissionDenied, is_allowed, "{holder}, {method}: {code}");
        }
        // Two of the nodes forward the relay.
        for index in 0..3 {
            let hello = hello((1 + 3 * column + index) as u128, holder, holder);
            match Port::of(cluster, index, Some(holder)).relay(hello).await {
                Ok(reply) => assert!(column < 2, "{holder}: {reply:?}"),
                Err(why) => assert!(column >= 2 && why.contains("allow relays"), "{holder}: {why}"),
            }
        }
    }
    wait_line(cluster.at(0), &["call refused", "alice", "Control/DeleteVolume"]);
    wait_line(cluster.at(0), &["relay refused", "root"]);
}

async fn check_plain_callers(cluster: &Cluster) {
    let port = Port::of(cluster, 0, None);
    let status = AdminClient::new(port.channel()).status(v1::StatusRequest::default()).await;
    let why = reason(&status.unwrap_err());
    assert!(why.contains("this node requires TLS"), "{why}");
    port.relay(hello(100, "lb", "lb")).await.unwrap_err();
    wait_line(cluster.at(0), &["plain connection to the node port refused"]);
}

async fn check_names(cluster: &Cluster, index: usize) {
    let (port, member) = (Port::of(cluster, index, Some(STRANGER)), cluster.at((index + 1) % 3));
    let member = member.name().to_owned();
    let assert_refused = |why: &str| assert!(why.contains("claims to be the node"), "{why}");

    let greeting = v1::DeliverHello {
        protocol: nbd_rpc::identity::PROTOCOL_VERSION,
        cluster: "test".to_owned(),
        from_node: member.clone(),
        to_node: cluster.at(index).name().to_owned(),
        ..Default::default()
    };
    let frames = tokio_stream::iter([v1::DeliverFrame { frame: Some(Frame::Hello(greeting)) }]);
    let delivered = RaftTransportClient::new(port.channel()).deliver(frames).await;
    assert_refused(delivered.unwrap_err().message());

    let mut admin = AdminClient::new(port.channel());
    for forwarded in [false, true] {
        let to = Some(v1::ShardAddress { cluster: "test".to_owned(), shard: 0, forwarded });
        let replica = Some(v1::ReplicaInfo { node: member.clone(), ..Default::default() });
        let joined = admin.join(v1::JoinRequest { to: to.clone(), replica }).await;
        assert_refused(joined.unwrap_err().message());
        let restart = v1::MayRestartRequest { to, node: member.clone(), incarnation: 1 };
        assert_refused(admin.may_restart(restart).await.unwrap_err().message());
    }

    assert_refused(&port.relay(hello(101, &member, &member)).await.unwrap_err());
    let why = port.relay(hello(102, STRANGER, &member)).await.unwrap_err();
    assert!(why.contains("owner"), "{why}");
    let balancer = Port::of(cluster, index, Some(BALANCER));
    assert_refused(&balancer.relay(hello(103, "lb", &member)).await.unwrap_err());
}
