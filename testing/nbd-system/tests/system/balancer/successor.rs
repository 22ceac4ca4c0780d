//! Takeovers that fail midway. Every client must have exactly one owner at all times.

use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::thread;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use nbd_lb::takeover::channel::{Channel, ChannelError, Kind, Message};
use nbd_proto::{Command as Request, ReplyStyle};
use nbd_testkit::process::Signal;
use nbd_testkit::{ConnectOptions, NbdClient, wait_until};
use tokio::net::UnixStream;
use tokio::runtime::Runtime;

use crate::balancer::background::BackgroundLoop;
use crate::balancer::draining::wait_draining;
use crate::balancer::endpoint::Endpoint;
use crate::balancer::support::cluster;

const LONG_DRAIN: &str = "--drain-deadline=10m";

const CLUSTER: &str = "test";

/// A fake successor that the test drives through the takeover protocol step by step.
struct FakeSuccessor {
    channel: Channel,
    runtime: Runtime,
    /// The received listening sockets and Unix socket, kept open.
    _sockets: Vec<OwnedFd>,
}

impl FakeSuccessor {
    fn connect(endpoint: &Endpoint) -> Self {
        let runtime = Runtime::new().unwrap();
        let channel = runtime.block_on(async {
            Channel::new(UnixStream::connect(endpoint.takeover()).await.unwrap()).unwrap()
        });
        Self { channel, runtime, _sockets: Vec::new() }
    }

    fn send(&self, kind: Kind, body: &[u8]) -> Result<(), ChannelError> {
        self.runtime.block_on(self.channel.send(kind, body, &[]))
    }

    fn receive(&mut self) -> Message {
        self.runtime.block_on(self.channel.receive()).unwrap().unwrap()
    }

    /// Runs the takeover up to the point where sessions are offered.
    fn take(endpoint: &Endpoint) -> Self {
        let mut successor = Self::connect(endpoint);
        let hello = [&1_u32.to_le_bytes(), CLUSTER.as_bytes()].concat();
        successor.send(Kind::Hello, &hello).unwrap();
        let listeners = successor.receive();
        assert_eq!((listeners.kind, listeners.descriptors.len()), (Kind::Listeners, 2));
        successor._sockets.extend(listeners.descriptors);
        successor.send(Kind::Take, &[]).unwrap();
        let yours = successor.receive();
        assert_eq!((yours.kind, yours.descriptors.len()), (Kind::Yours, 1));
        successor._sockets.extend(yours.descriptors);
        successor
    }

    fn session(&mut self) -> OwnedFd {
        let message = self.receive();
        assert_eq!(message.kind, Kind::Session);
        let [socket] = <[OwnedFd; 1]>::try_from(message.descriptors).unwrap();
        socket
    }
}

fn write_and_read(client: &mut NbdClient, byte: u8) {
    client.write(0, &[byte; 4096]).unwrap();
    assert_eq!(client.read(0, 4096).unwrap(), [byte; 4096]);
}

// Goal: if the successor dies before it accepts an offered client, the old process keeps the
// client. The old process resumes serving, and a later takeover works.
#[test]
fn an_offered_session_continues_if_the_successor_dies() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let mut client = endpoint.connect("v");
    write_and_read(&mut client, 1);
    let mut successor = FakeSuccessor::take(&endpoint);
    let socket = successor.session();
    drop((socket, successor));
    write_and_read(&mut client, 2);
    balancer.wait_log("successor lost");
    balancer.wait_log("no successor found: serving again");
    write_and_read(&mut client, 3);
    assert_eq!(endpoint.get("/readyz").unwrap().status, 200);
    let mut new_client = endpoint.connect("w");
    let _after = endpoint.spawn(&cluster, &[LONG_DRAIN]);
    balancer.wait_success();
    write_and_read(&mut client, 4);
    write_and_read(&mut new_client, 5);
}

// Goal: a process that is draining after SIGTERM can still hand off its clients.
#[test]
fn a_draining_process_hands_off_its_clients() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let mut client = endpoint.connect("v");
    balancer.signal(Signal::TERM);
    wait_draining(&endpoint);
    let _after = endpoint.spawn(&cluster, &[LONG_DRAIN]);
    balancer.wait_success();
    write_and_read(&mut client, 1);
    write_and_read(&mut endpoint.connect("v"), 2);
}

/// Sends half of a write, which blocks the client's hand-off. Returns the client and the other
/// half.
fn start_partial_write(endpoint: &Endpoint) -> (NbdClient, Vec<u8>) {
    let options = ConnectOptions {
        export: "v".to_owned(),
        replies: ReplyStyle::Simple,
        allocation_context: false,
        ..ConnectOptions::default()
    };
    let mut client = NbdClient::connect_with(endpoint.target().address(), &options).unwrap();
    let mut bytes = BytesMut::new();
    let write = Request::Write { offset: 0, len: 4096 };
    nbd_proto::encode_request(&mut bytes, options.replies, 77, &write, false).unwrap();
    bytes.extend_from_slice(&[7; 4096]);
    let (half, rest) = bytes.split_at(2000);
    client.stream().write_all(half).unwrap();
    wait_until("half of a write", || {
        let listed = endpoint.get("/sessions").unwrap().json();
        listed["sessions"][0]["received_bytes"].as_u64() == Some(2000)
    });
    (client, rest.to_vec())
}

/// Sends the rest of the write and checks the result.
fn finish_partial_write(client: &mut NbdClient, rest: &[u8]) {
    client.stream().write_all(rest).unwrap();
    client.stream().read_exact(&mut [0; 16]).unwrap();
    assert_eq!(client.read(0, 4096).unwrap(), [7; 4096]);
}

// Goal: a client whose hand-off is delayed over several takeovers reaches the newest process.
// Method: block the client's hand-off for the whole life of the second process.
#[test]
fn a_delayed_hand_off_reaches_the_newest_process() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut first = endpoint.start(&cluster, &[LONG_DRAIN]);
    let (mut client, rest) = start_partial_write(&endpoint);
    let mut second = endpoint.spawn(&cluster, &["--drain-deadline=1s"]);
    first.wait_log("another load balancer has taken over");
    let mut third = endpoint.spawn(&cluster, &[LONG_DRAIN]);
    second.wait_success();
    third.wait_log("adopting remaining clients");
    finish_partial_write(&mut client, &rest);
    first.wait_success();
    write_and_read(&mut client, 1);
}

// Goal: the old process does not resume listening if its successor is stopped on purpose. Its
// clients can still be taken over.
#[test]
fn the_old_process_does_not_resume_when_its_successor_is_stopped() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut first = endpoint.start(&cluster, &[LONG_DRAIN]);
    let (mut client, rest) = start_partial_write(&endpoint);
    let mut second = endpoint.spawn(&cluster, &["--drain-deadline=0s"]);
    second.wait_log("started");
    second.signal(Signal::TERM);
    second.wait_success();
    first.wait_log("successor is stopping");
    wait_draining(&endpoint);
    let _third = endpoint.spawn(&cluster, &[LONG_DRAIN]);
    finish_partial_write(&mut client, &rest);
    first.wait_success();
    write_and_read(&mut client, 1);
}

// Goal: spliced clients are not offered to an older version that does not support them.
#[test]
fn an_older_successor_is_offered_sessions_only() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN, "--mode=splice"]);
    let mut client = endpoint.connect("v");
    let mut successor = FakeSuccessor::take(&endpoint);
    let FakeSuccessor { channel, runtime, .. } = &mut successor;
    let offer = runtime
        .block_on(async { tokio::time::timeout(Duration::from_secs(1), channel.receive()).await });
    assert!(offer.is_err(), "{offer:?}");
    write_and_read(&mut client, 1);
    drop(client);
    balancer.wait_success();
}

// Goal: a successor with an unknown protocol version learns the reason, and changes nothing.
#[test]
fn a_successor_of_an_unknown_version_is_refused_with_the_supported_range() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let mut client = endpoint.connect("v");
    let mut stream = std::os::unix::net::UnixStream::connect(endpoint.takeover()).unwrap();
    // `Hello` in version 2.
    stream.write_all(b"CBTO\x02\0\x01\0\x08\0\0\0\x01\0\0\0test").unwrap();
    stream.set_nonblocking(true).unwrap();
    let refusal = Runtime::new().unwrap().block_on(async {
        Channel::new(UnixStream::from_std(stream).unwrap()).unwrap().receive().await
    });
    let Message { kind, body, descriptors } = refusal.unwrap().unwrap();
    assert_eq!((kind, descriptors.len()), (Kind::Refused, 0));
    let reason = String::from_utf8(body).unwrap();
    assert!(reason.starts_with("version 2 ") && reason.contains("versions 1 to 1"), "{reason}");
    write_and_read(&mut client, 1);
    let _after = endpoint.spawn(&cluster, &[LONG_DRAIN]);
    balancer.wait_success();
    write_and_read(&mut client, 2);
}

// Goal: requests that were buffered during a failed hand-off are still processed.
// Method: send bursts above the in-flight limit, with no later bytes that could wake the
// connection. The successor first declines the offer and then dies.
#[test]
fn buffered_requests_are_processed_after_a_failed_hand_off() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let options = ConnectOptions {
        export: "v".to_owned(),
        replies: ReplyStyle::Simple,
        allocation_context: false,
        ..ConnectOptions::default()
    };
    let mut client = NbdClient::connect_with(endpoint.target().address(), &options).unwrap();
    let mut burst = BytesMut::new();
    for cookie in 0..300 {
        let read = Request::Read { offset: 0, len: 512, dont_fragment: false };
        nbd_proto::encode_request(&mut burst, options.replies, cookie, &read, false).unwrap();
    }
    let mut replies = vec![0; 300 * (16 + 512)];
    let bursts = BackgroundLoop::start(move || {
        client.stream().write_all(&burst).unwrap();
        client.stream().read_exact(&mut replies).unwrap();
    });
    wait_until("bursts", || bursts.rounds() > 3);
    let mut successor = FakeSuccessor::take(&endpoint);
    drop(successor.session());
    successor.send(Kind::Kept, &[]).unwrap();
    let kept = bursts.rounds();
    wait_until("more bursts", || bursts.rounds() > kept + 3);
    let socket = successor.session();
    drop((socket, successor));
    balancer.wait_log("successor lost");
    // Wait past the next offer, which follows after a delay and finds no successor.
    thread::sleep(Duration::from_secs(5));
    let lost = bursts.rounds();
    wait_until("more bursts", || bursts.rounds() > lost + 3);
    bursts.stop();
    balancer.signal(Signal::TERM);
    balancer.wait_success();
}

// Goal: a successor that accepts a client too late does not get it, so there are never two owners.
// Method: let the offer time out. Sending `Taken` must then fail, because a successful send
// transfers ownership.
#[test]
fn a_session_that_is_taken_too_late_stays_where_it_is() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let mut client = endpoint.connect("v");
    write_and_read(&mut client, 1);
    let mut successor = FakeSuccessor::take(&endpoint);
    let _socket = successor.session();
    let sent_at = Instant::now();
    let writer = thread::spawn(move || {
        write_and_read(&mut client, 2);
        client
    });
    balancer.wait_log("successor lost");
    assert!(sent_at.elapsed() >= Duration::from_secs(4), "{:?}", sent_at.elapsed());
    successor.send(Kind::Taken, &[]).unwrap_err();
    let mut client = writer.join().unwrap();
    write_and_read(&mut client, 3);
    drop(client);
    balancer.wait_success();
}

// Goal: `Taken` is final, even if the successor dies right afterwards. The connection then closes,
// and the old process does not serve it again.
#[test]
fn the_old_process_never_serves_a_taken_session() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let mut client = endpoint.connect("v");
    write_and_read(&mut client, 1);
    let mut successor = FakeSuccessor::take(&endpoint);
    let socket = successor.session();
    successor.send(Kind::Taken, &[]).unwrap();
    balancer.wait_success();
    assert!(balancer.log().contains("handed over to another process"), "{}", balancer.log());
    drop((socket, successor));
    client.read(0, 512).unwrap_err();
}

#[test]
fn a_session_that_a_successor_cannot_serve_stays_and_is_offered_again() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let mut client = endpoint.connect("v");
    let mut successor = FakeSuccessor::take(&endpoint);
    drop(successor.session());
    successor.send(Kind::Kept, &[]).unwrap();
    write_and_read(&mut client, 1);
    let socket = successor.session();
    successor.send(Kind::Taken, &[]).unwrap();
    balancer.wait_success();
    drop(socket);
}

#[test]
fn incompatible_successors_are_refused() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let mut client = endpoint.connect("v");
    for (shards, name) in [(2, CLUSTER), (1, "another")] {
        let mut successor = FakeSuccessor::connect(&endpoint);
        successor
            .send(Kind::Hello, &[&u32::to_le_bytes(shards), name.as_bytes()].concat())
            .unwrap();
        let answer = successor.receive();
        assert_eq!(answer.kind, Kind::Refused);
        let why = String::from_utf8(answer.body).unwrap();
        assert!(why.contains("another cluster"), "{why}");
    }
    let successor = FakeSuccessor::connect(&endpoint);
    successor.send(Kind::Take, &[]).unwrap();
    drop(successor);
    balancer.wait_log("the peer sent an unexpected message");
    write_and_read(&mut client, 1);

    // A process that cannot take over logs the reason and exits. The running process is unaffected.
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("cluster.toml");
    let text = crate::balancer::support::toml(&cluster);
    std::fs::write(&file, text.replace(&format!("\"{CLUSTER}\""), "\"another\"")).unwrap();
    let mut other = endpoint.spawn_with(&file, &[]);
    wait_until("the process to exit", || other.ended().is_some());
    assert!(other.log().contains("the running load balancer refuses"), "{}", other.log());
    let mut elsewhere = endpoint.with_other_ports().spawn(&cluster, &[]);
    wait_until("the process to exit", || elsewhere.ended().is_some());
    assert!(elsewhere.log().contains("serves NBD on port"), "{}", elsewhere.log());
    write_and_read(&mut client, 2);
    assert_eq!(endpoint.get("/readyz").unwrap().status, 200);
}

#[test]
fn a_successor_of_a_cluster_with_another_id_takes_no_client() {
    let (cluster, namesake) = (cluster(), cluster());
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    balancer.wait_log("cluster ID found");
    let mut client = endpoint.connect("v");
    // A new cluster gets its ID after about a second.
    Endpoint::new().start(&namesake, &[]).wait_log("cluster ID found");
    let mut other = endpoint.spawn(&namesake, &[]);
    wait_until("the process to exit", || other.ended().is_some());
    assert!(other.log().contains("load balancer serves the cluster ID"), "{}", other.log());
    write_and_read(&mut client, 1);
    assert_eq!(endpoint.get("/readyz").unwrap().status, 200);
}

mod long {
    use super::*;

    // Goal: clients survive a successor that dies right after taking over. In both modes, the next
    // successor receives them all.
    // Method: start the next successor after the drain deadline, which must not apply meanwhile.
    #[test]
    fn clients_of_a_successor_that_died_go_to_the_next() {
        let cluster = cluster();
        for mode in ["--mode=replay", "--mode=splice"] {
            let flags = ["--drain-deadline=5s", mode];
            let endpoint = Endpoint::new();
            let mut balancer = endpoint.start(&cluster, &flags);
            let mut clients = [endpoint.connect("v"), endpoint.connect("w")];
            for round in 1..=2 {
                drop(FakeSuccessor::take(&endpoint));
                balancer.wait_log("successor lost");
                wait_until("the first to serve again", || {
                    balancer.log().matches("no successor found: serving again").count() == round
                });
            }
            thread::sleep(Duration::from_secs(6));
            clients.iter_mut().for_each(|client| write_and_read(client, 1));
            let _after = endpoint.spawn(&cluster, &flags);
            balancer.wait_success();
            clients.iter_mut().for_each(|client| write_and_read(client, 2));
        }
    }

    // Goal: remaining clients move to the serving process, even if it started without a takeover.
    // Method: the successor closes the sockets that it received, so the next process starts fresh.
    // Then the successor dies.
    #[test]
    fn remaining_clients_move_to_a_freshly_started_process() {
        let cluster = cluster();
        for mode in ["--mode=replay", "--mode=splice"] {
            let endpoint = Endpoint::new();
            let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN, mode]);
            let mut client = endpoint.connect("v");
            let mut successor = FakeSuccessor::take(&endpoint);
            successor._sockets.clear();
            balancer.wait_log("draining");
            let mut after = endpoint.start(&cluster, &[LONG_DRAIN, mode]);
            write_and_read(&mut client, 1);
            drop(successor);
            balancer.wait_success();
            after.wait_log("adopting remaining clients");
            write_and_read(&mut client, 2);
        }
    }
}
