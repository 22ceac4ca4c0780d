//! A new load balancer replaces a running one without disturbing its clients.

use std::io::{Read as _, Write as _};
use std::mem;
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use nbd_proto::{Command as Request, ReplyStyle};
use nbd_testkit::load::{Load, LoadOptions};
use nbd_testkit::{
    ConnectOptions, NbdClient, Reply, list_exports, require_tools, seed, wait_until,
};

use crate::balancer::background::BackgroundLoop;
use crate::balancer::endpoint::{Endpoint, Process};
use crate::balancer::replay::{assert_unharmed, finish_at, term};
use crate::balancer::support::{cluster, toml_with_stale_addresses};

/// A drain deadline that no test reaches.
const LONG_DRAIN: &str = "--drain-deadline=10m";

/// Starts a successor and returns it once the old process has exited.
#[track_caller]
fn replace(endpoint: &Endpoint, cluster: &nbd_testkit::Cluster, before: &mut Process) -> Process {
    let after = endpoint.spawn(cluster, &[LONG_DRAIN]);
    let took = before.wait_success();
    assert!(took < Duration::from_secs(30), "{took:?}");
    after
}

/// Runs fio repeatedly, so that the load lasts however long the takeovers take.
struct Fio {
    uri: String,
    run: Child,
}

impl Fio {
    const EXPORT: &str = "fio";

    fn start(uri: String) -> Self {
        Self { run: Self::spawn(&uri), uri }
    }

    /// Starts a run that writes for at least eight seconds and then verifies all its data.
    fn spawn(uri: &str) -> Child {
        let mut fio = Command::new("fio");
        fio.args(["--name=verified", "--ioengine=nbd", "--rw=randwrite", "--bs=4k", "--size=8m"])
            .args(["--iodepth=16", "--rate_iops=250", "--verify=crc32c", "--verify_fatal=1"])
            // Vary the data, so that leftovers of the previous run cannot pass verification.
            .args(["--verify_state_save=0", "--randrepeat=0"])
            .arg(format!("--uri={uri}"));
        fio.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// Waits until fio is attached and writing. If the run has ended, checks its result and starts
    /// another.
    fn wait_attached(&mut self, endpoint: &Endpoint) {
        wait_until("fio to be attached", || {
            // Ignore the connection that only queries the size.
            let works = received_bytes(endpoint, Self::EXPORT).is_some_and(|bytes| bytes >= 4096);
            if self.run.try_wait().unwrap().is_none() {
                return works;
            }
            // Wait for the old session to end, so that it is not mistaken for the next run.
            wait_until("a run of fio to be gone", || {
                received_bytes(endpoint, Self::EXPORT).is_none()
            });
            assert_verified(mem::replace(&mut self.run, Self::spawn(&self.uri)));
            false
        });
    }

    fn finish(self) {
        assert_verified(self.run);
    }
}

/// Waits for a run and asserts that it had no I/O or verification error.
fn assert_verified(run: Child) {
    let ended = run.wait_with_output().unwrap();
    let output = [ended.stdout, ended.stderr].concat();
    let output = String::from_utf8_lossy(&output);
    assert!(ended.status.success() && output.contains("err= 0"), "{output}");
}

/// The bytes received from this volume's client, or `None` if no client is attached.
fn received_bytes(endpoint: &Endpoint, export: &str) -> Option<u64> {
    let listed = endpoint.get("/sessions")?.json();
    let mut sessions = listed["sessions"].as_array().unwrap().iter();
    let session = sessions.find(|session| session["export"] == export)?;
    session["received_bytes"].as_u64()
}

// Goal: six consecutive takeovers cause no error, disconnect, wrong data or refused connection.
// Method: run a verifying load, fio, qemu-io, an idle client, and a stream of short NBD and HTTP
// connections.
#[test]
fn takeovers_are_invisible_to_clients() {
    require_tools!["fio", "qemu-io"];
    let mut cluster = cluster();
    let before = term(&cluster);
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let options =
        LoadOptions { threads: 2, region_bytes: 1 << 20, seed: seed(), ..Default::default() };
    let load = Load::start(&[endpoint.target()], options);
    let mut idle = endpoint.connect("idle");
    idle.write(0, &[9; 512]).unwrap();
    let address = endpoint.target().address();
    let http = ("127.0.0.1", endpoint.http);
    let attaching = BackgroundLoop::start(move || {
        let mut client = NbdClient::connect(address, "visited").unwrap();
        client.write(0, &[3; 512]).unwrap();
        assert_eq!(client.read(0, 512).unwrap(), [3; 512]);
    });
    let listing = BackgroundLoop::start(move || {
        assert!(list_exports(address).unwrap().len() >= 2);
        thread::sleep(Duration::from_millis(5));
    });
    let probing = BackgroundLoop::start(move || {
        let live = nbd_testkit::http::get(http, "/livez").unwrap();
        assert_eq!(live.status, 200);
        thread::sleep(Duration::from_millis(2));
    });
    let uri = |export: &str| format!("nbd://127.0.0.1:{}/{export}", endpoint.nbd);
    let mut fio = Fio::start(uri(Fio::EXPORT));
    let mut qemu = Command::new("qemu-io");
    qemu.args(["-f", "raw"]).arg(uri("qemu"));
    let mut qemu = qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut send_to_qemu =
        |commands: &str| qemu.stdin.as_mut().unwrap().write_all(commands.as_bytes());
    wait_until("the load, fio and qemu-io to be attached", || {
        load.answers().iter().all(|answers| *answers > 50)
            && ["fio", "qemu"]
                .iter()
                .all(|export| list_exports(address).unwrap().iter().any(|listed| listed == export))
    });

    for takeover in 1..=6 {
        send_to_qemu(&format!("write -P {takeover} {takeover}M 1M\n")).unwrap();
        fio.wait_attached(&endpoint);
        let after = replace(&endpoint, &cluster, &mut balancer);
        let log = balancer.log();
        assert!(log.contains("hand-off finished"), "{log}");
        balancer = after;
        load.wait_for_answers(100).unwrap_or_else(|failure| panic!("{failure}"));
        send_to_qemu(&format!("read -P {takeover} {takeover}M 1M\n")).unwrap();
    }

    assert_eq!(idle.read(0, 512).unwrap(), [9; 512]);
    assert!(attaching.stop() > 20);
    assert!(listing.stop() > 20);
    assert!(probing.stop() > 100);
    send_to_qemu("quit\n").unwrap();
    let output = qemu.wait_with_output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.matches("read 1048576/1048576").count(), 6, "{output}");
    assert!(!output.contains("failed") && !output.contains("rror"), "{output}");
    fio.finish();
    let finished = finish_at(load, &mut cluster, &endpoint.target());
    assert_unharmed(&finished, 0, term(&cluster) - before);
}

// Goal: takeovers are also invisible to spliced clients, even if the mode changes.
// Method: run a verifying load throughout.
#[test]
fn clients_in_mode_splice_keep_their_connections() {
    let mut cluster = cluster();
    let before = term(&cluster);
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &["--mode=splice", LONG_DRAIN]);
    let options =
        LoadOptions { threads: 3, region_bytes: 4 << 20, seed: seed(), ..Default::default() };
    let load = Load::start(&[endpoint.target()], options);
    load.wait_for_answers(50).unwrap_or_else(|failure| panic!("{failure}"));
    let mut idle = endpoint.connect("idle");
    for mode in ["--mode=splice", "--mode=splice", "--mode=replay", "--mode=splice"] {
        let after = endpoint.spawn(&cluster, &[mode, LONG_DRAIN]);
        balancer.wait_success();
        balancer = after;
        load.wait_for_answers(100).unwrap_or_else(|failure| panic!("{failure}"));
    }
    idle.write(0, &[9; 512]).unwrap();
    assert_eq!(idle.read(0, 512).unwrap(), [9; 512]);
    let finished = finish_at(load, &mut cluster, &endpoint.target());
    assert_unharmed(&finished, 0, term(&cluster) - before);
}

// Goal: a successor that dies before it is ready has changed nothing.
#[test]
fn a_successor_that_dies_midway_does_not_affect_the_running_process() {
    let mut cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let mut client = endpoint.connect("v");
    client.write(0, &[1; 4096]).unwrap();
    // A successor that finds no leader receives the listening sockets and then waits.
    let directory = tempfile::tempdir().unwrap();
    let stale = directory.path().join("stale.toml");
    std::fs::write(&stale, toml_with_stale_addresses(&mut cluster, usize::MAX)).unwrap();
    for round in 1..=2 {
        let mut successor = endpoint.spawn_with(&stale, &[]);
        wait_until("a successor to be expected", || {
            balancer.log().matches("prepares to take over").count() == round
        });
        successor.kill_9();
        balancer.wait_log("the peer disconnected before it was ready");
        client.write(4096, &[2; 4096]).unwrap();
        endpoint.connect("v").write(8192, &[3; 4096]).unwrap();
        assert_eq!(endpoint.get("/readyz").unwrap().status, 200);
    }
    let _after = replace(&endpoint, &cluster, &mut balancer);
    assert_eq!(client.read(4096, 4096).unwrap(), [2; 4096]);
}

#[test]
fn a_session_without_a_majority_is_handed_over_once_there_is_one() {
    let mut cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let mut client = endpoint.connect("v");
    client.write(0, &[1; 4096]).unwrap();
    for follower in cluster.followers() {
        cluster.at_mut(follower).kill_9();
    }
    let writer = thread::spawn(move || {
        client.write(0, &[2; 4096]).unwrap();
        client
    });
    let mut after = endpoint.spawn(&cluster, &[LONG_DRAIN]);
    // The successor stops waiting for leaders and takes over anyway.
    after.wait_log("started");
    balancer.wait_log("draining");
    thread::sleep(Duration::from_secs(3));
    assert!(!writer.is_finished(), "a write was answered without a majority");
    assert_eq!(balancer.ended(), None, "{}", balancer.log());
    for index in 0..3 {
        if !cluster.at_mut(index).is_running() {
            cluster.at_mut(index).spawn();
        }
    }
    let mut client = writer.join().unwrap();
    balancer.wait_success();
    assert_eq!(client.read(0, 4096).unwrap(), [2; 4096]);
    client.write(0, &[3; 4096]).unwrap();
}

// Goal: a partly received request is neither lost nor read twice, in any header style.
// Method: start a takeover while one client has sent half a header and another half a payload.
#[test]
fn partial_headers_are_handed_off_and_partial_payloads_are_awaited() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let styles = [ReplyStyle::Simple, ReplyStyle::Structured, ReplyStyle::Extended];
    for ((replies, reply_bytes), byte) in styles.into_iter().zip([16, 20, 32]).zip(1..) {
        let options = ConnectOptions {
            export: "v".to_owned(),
            replies,
            allocation_context: replies != ReplyStyle::Simple,
            ..ConnectOptions::default()
        };
        let connect = || NbdClient::connect_with(endpoint.target().address(), &options).unwrap();
        let [mut header, mut payload, mut reader] = [(); 3].map(|()| connect());
        assert_eq!(header.attached().replies, replies);
        let request = |offset| {
            let mut bytes = BytesMut::new();
            let write = Request::Write { offset, len: 512 };
            nbd_proto::encode_request(&mut bytes, replies, 77, &write, false).unwrap();
            bytes.extend_from_slice(&[byte; 512]);
            bytes
        };
        let (one, other) = (request(0), request(4096));
        let (half_header, rest_of_header) = one.split_at(11);
        let (half_payload, rest_of_payload) = other.split_at(200);
        header.stream().write_all(half_header).unwrap();
        payload.stream().write_all(half_payload).unwrap();
        // The reply to a later request shows that both halves have arrived.
        reader.read(0, 512).unwrap();

        let after = endpoint.spawn(&cluster, &[LONG_DRAIN]);
        balancer.wait_log("another load balancer has taken over");
        thread::sleep(Duration::from_millis(500));
        assert_eq!(balancer.ended(), None, "{}", balancer.log());
        payload.stream().write_all(rest_of_payload).unwrap();
        balancer.wait_success();
        balancer = after;
        header.stream().write_all(rest_of_header).unwrap();
        let mut reply = vec![0; reply_bytes];
        header.stream().read_exact(&mut reply).unwrap();
        payload.stream().read_exact(&mut reply).unwrap();
        for offset in [0, 4096] {
            assert_eq!(reader.read(offset, 512).unwrap(), [byte; 512], "{replies:?}");
        }
        // The negotiated features survive the takeover, including the metadata context.
        let extents = reader.block_status(0, 4096);
        assert_eq!(extents.is_ok(), replies != ReplyStyle::Simple, "{extents:?}");
    }
}

#[test]
fn in_flight_requests_are_answered_exactly_once() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let mut client = endpoint.connect("v");
    let mut at = 0_u64;
    let mut takeovers = 0;
    let mut successor: Option<Process> = None;
    let started = Instant::now();
    while takeovers < 5 {
        assert!(started.elapsed() < Duration::from_secs(120));
        while client.in_flight() < 64 {
            let offset = at % 4096 * 4096;
            at += 1;
            if at.is_multiple_of(3) {
                let read = Request::Read { offset, len: 4096, dont_fragment: false };
                client.send(&read, &[]).unwrap();
            } else {
                client.send(&Request::Write { offset, len: 4096 }, &[1; 4096]).unwrap();
            }
        }
        // This fails on a duplicate or unknown cookie.
        let (_, outcome) = client.receive().unwrap();
        assert!(matches!(outcome.unwrap(), Reply::Done | Reply::Data(_)));
        if successor.is_none() {
            successor = Some(endpoint.spawn(&cluster, &[LONG_DRAIN]));
        }
        if let Some(status) = balancer.ended() {
            assert!(status.success());
            balancer = successor.take().unwrap();
            takeovers += 1;
        }
    }
    while client.in_flight() > 0 {
        client.receive().unwrap().1.unwrap();
    }
}

// Goal: the old process completes a handshake that spans the takeover, and then hands off the
// client.
#[test]
fn a_client_is_handed_off_after_finishing_its_handshake() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
    let mut client = TcpStream::connect(endpoint.target().address()).unwrap();
    client.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    client.read_exact(&mut [0; 18]).unwrap();
    let _after = endpoint.spawn(&cluster, &[LONG_DRAIN]);
    balancer.wait_log("another load balancer has taken over");
    // Fixed newstyle without zeroes; NBD_OPT_EXPORT_NAME of "v".
    let mut hello = 3_u32.to_be_bytes().to_vec();
    hello.extend(b"IHAVEOPT\0\0\0\x01\0\0\0\x01v");
    client.write_all(&hello).unwrap();
    client.read_exact(&mut [0; 10]).unwrap();
    let mut read = BytesMut::new();
    let command = Request::Read { offset: 0, len: 512, dont_fragment: false };
    nbd_proto::encode_request(&mut read, ReplyStyle::Simple, 1, &command, false).unwrap();
    client.write_all(&read).unwrap();
    client.read_exact(&mut [0; 16 + 512]).unwrap();
    balancer.wait_success();
    client.write_all(&read).unwrap();
    client.read_exact(&mut [0; 16 + 512]).unwrap();
}

mod long {
    use super::*;

    // Goal: a failover during a takeover causes only a pause.
    // Method: lose the leader as the successor starts. Clients can be handed off only after a new
    // leader has answered their requests.
    #[test]
    fn a_takeover_and_a_failover_at_the_same_time() {
        let mut cluster = cluster();
        let before = term(&cluster);
        let endpoint = Endpoint::new();
        let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
        let options =
            LoadOptions { threads: 2, region_bytes: 1 << 20, seed: seed(), ..Default::default() };
        let load = Load::start(&[endpoint.target()], options);
        load.wait_for_answers(50).unwrap_or_else(|failure| panic!("{failure}"));
        for round in 0..4 {
            let leader = cluster.wait_leader();
            let mut after = endpoint.spawn(&cluster, &[LONG_DRAIN]);
            if round % 2 == 0 {
                cluster.at_mut(leader).kill_9();
            } else {
                cluster.at_mut(leader).pause();
            }
            balancer.wait_success();
            load.wait_for_answers(100).unwrap_or_else(|failure| panic!("{failure}"));
            if round % 2 == 0 {
                cluster.at_mut(leader).start();
            } else {
                cluster.at_mut(leader).resume();
            }
            cluster.wait_until_serving();
            assert_eq!(after.ended(), None, "{}", after.log());
            balancer = after;
        }
        let finished = finish_at(load, &mut cluster, &endpoint.target());
        assert_unharmed(&finished, 4, term(&cluster) - before);
    }

    // Goal: many clients are handed off quickly, a few at a time.
    #[test]
    fn hundreds_of_idle_clients_are_handed_off() {
        const CLIENTS: u32 = 400;
        let cluster = cluster();
        let endpoint = Endpoint::new();
        let mut balancer = endpoint.start(&cluster, &[LONG_DRAIN]);
        let mut clients: Vec<_> = (0..CLIENTS).map(|_| endpoint.connect("v")).collect();
        let after = replace(&endpoint, &cluster, &mut balancer);
        assert!(balancer.log().contains(&format!("handed={CLIENTS}")), "{}", balancer.log());
        assert_eq!(endpoint.metric("nbd_connections"), Some(f64::from(CLIENTS)));
        for (client, number) in clients.iter_mut().zip(0..) {
            client.write(number * 512, &[1; 512]).unwrap();
        }
        drop(clients);
        drop(after);
    }
}
