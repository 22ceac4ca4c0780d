//! Readers and single writers: `@ro`, `@single` and `@single:ID`.

mod queue;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use nbd_proto::constants::option_reply::{
    ACK, ERR_INVALID, ERR_PLATFORM, ERR_POLICY, ERR_UNKNOWN, INFO,
};
use nbd_proto::constants::{OPTION_MAGIC, TransmissionFlags, option};
use nbd_proto::{Command, NbdError};
use nbd_testkit::process::{self, Signal};
use nbd_testkit::{
    ClientError, Cluster, DEADLINE, NbdClient, ServerProcess, Target, list_exports, wait_until,
};
use serde_json::{Value, json};
use socket2::{SockFilter, SockRef};

use crate::balancer::endpoint::Endpoint;
use crate::balancer::support::start;

const A: &str = "v@single:0000000000000000000000000000000a";
const A_RESUMES: &str = "v@single:0000000000000000000000000000000a,resume";
const B: &str = "v@single:0000000000000000000000000000000b";

/// The timeout of silent writers, in the tests that wait for it.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A timeout that no test reaches.
const NEVER: Duration = Duration::from_secs(3600);

/// Starts a cluster, and waits until it has raised its format level.
fn cluster(replicas: usize, timeout: Duration) -> Cluster {
    let flag = format!("--writer-timeout={}s", timeout.as_secs());
    let cluster = start(Cluster::builder().replicas(replicas).default_size("1MiB").argument(&flag));
    wait_until("format level 3", || {
        Handshake::new(&cluster.at(0).target()).ask(option::INFO, "v@single") == ACK
    });
    cluster
}

/// The error code and the text with which `server` refuses `export`.
#[track_caller]
fn refusal(server: &Target, export: &str) -> (u32, String) {
    match NbdClient::connect(server.address(), export) {
        Err(ClientError::Refused { error, message, .. }) => (error, message),
        other => panic!("{export} is not refused: {other:?}"),
    }
}

#[track_caller]
fn assert_forbidden(server: &Target, export: &str, reason: &str) {
    let (error, message) = refusal(server, export);
    assert!(error == ERR_POLICY && message.contains(reason), "{error:#x}: {message}");
}

/// Attaches as soon as the other writer has lost its right.
fn wait_admitted(server: &Target, export: &str) -> NbdClient {
    let mut admitted = None;
    wait_until(export, || {
        admitted = NbdClient::connect(server.address(), export).ok();
        admitted.is_some()
    });
    admitted.unwrap()
}

fn sessions(control: &ServerProcess) -> Vec<Value> {
    control.get("/api/v1/sessions").json()["items"].as_array().unwrap().clone()
}

/// A handshake whose options the test sends one by one.
struct Handshake(TcpStream);

impl Handshake {
    fn new(server: &Target) -> Self {
        let mut stream = TcpStream::connect(server.address()).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.read_exact(&mut [0; 18]).unwrap();
        // Fixed newstyle, without zeroes.
        stream.write_all(&3_u32.to_be_bytes()).unwrap();
        Self(stream)
    }

    /// Sends `NBD_OPT_INFO` or `NBD_OPT_GO`.
    fn send(&mut self, option: u32, export: &str) {
        let len = u32::try_from(export.len()).unwrap();
        let numbers = [option, len + 6, len].map(u32::to_be_bytes);
        let parts =
            [&OPTION_MAGIC.to_be_bytes(), numbers.as_flattened(), export.as_bytes(), &[0; 2]];
        self.0.write_all(&parts.concat()).unwrap();
    }

    /// The type of the option's final reply.
    fn reply(&mut self) -> u32 {
        loop {
            let mut header = [0; 20];
            self.0.read_exact(&mut header).unwrap();
            let [reply, len] = [3, 4].map(|at| u32::from_be_bytes(header.as_chunks().0[at]));
            self.0.read_exact(&mut vec![0; len as usize]).unwrap();
            if reply != INFO {
                return reply;
            }
        }
    }

    fn ask(&mut self, option: u32, export: &str) -> u32 {
        self.send(option, export);
        self.reply()
    }
}

#[test]
fn suffixes_select_the_access_in_both_modes() {
    let cluster = cluster(1, NEVER);
    let (control, splicing) = (cluster.control(), cluster.balancer_with(&["--mode=splice"]));
    let (node, spliced) = (cluster.at(0).target(), splicing.target());
    for missing in ["v@ro", A_RESUMES] {
        assert_eq!(refusal(&node, missing).0, ERR_UNKNOWN);
    }
    assert_eq!(refusal(&node, "v@single:a").0, ERR_INVALID);
    assert!(list_exports(node.address()).unwrap().is_empty(), "no refusal or question creates");

    let shared = splicing.connect("v").unwrap();
    assert_forbidden(&node, A, "attached for writing");
    shared.disconnect().unwrap();
    let (mut writer, mut reader) = (wait_admitted(&spliced, A), splicing.connect("v@ro").unwrap());
    for (client, is_reader) in [(&writer, false), (&reader, true)] {
        let export = &client.attached().export;
        assert_eq!(export.name.as_ref().unwrap().as_str(), "v");
        for flag in [TransmissionFlags::CAN_MULTI_CONN, TransmissionFlags::READ_ONLY] {
            assert_eq!(export.flags.contains(flag), is_reader);
        }
    }
    assert_forbidden(&spliced, "v", "only writer");
    assert_forbidden(&node, B, "only writer");
    assert_eq!(Handshake::new(&node).ask(option::INFO, B), ACK);
    writer.write(0, &[1; 512]).unwrap();
    assert_eq!(reader.write(0, &[2; 512]).unwrap_err().nbd_error(), Some(NbdError::Perm));
    assert_eq!(reader.read(0, 512).unwrap(), [1; 512]);
    let access = |of: &Value| json!([of["read_only"], of["single_writer"], of["writer_id"]]);
    let listed: Vec<Value> = sessions(&control).iter().map(access).collect();
    assert!(listed.contains(&json!([true, false, null])), "{listed:?}");
    assert!(listed.contains(&json!([false, true, A.strip_prefix("v@single:")])), "{listed:?}");

    // Both clients use the new part of the volume, without attaching again.
    assert_eq!(writer.write(1 << 20, &[3; 512]).unwrap_err().nbd_error(), Some(NbdError::NoSpc));
    let grown = control.send("POST", "/api/v1/volumes/v/resize", &[], r#"{"size":2097152}"#);
    assert_eq!(grown.status, 200, "{grown:?}");
    writer.write(1 << 20, &[3; 512]).unwrap();
    assert_eq!(reader.read(1 << 20, 512).unwrap(), [3; 512]);
}

#[test]
fn only_a_clean_disconnect_frees_the_volume_at_once() {
    let cluster = cluster(1, NEVER);
    let (mut balancer, node) = (cluster.balancer(), cluster.at(0).target());
    let _lost = balancer.connect(A).unwrap();
    balancer.kill_9();
    balancer.start();
    drop(balancer.connect(A_RESUMES).unwrap());
    assert_forbidden(&node, B, "only writer");
    balancer.connect(A_RESUMES).unwrap().disconnect().unwrap();
    wait_admitted(&node, B).disconnect().unwrap();
    assert_forbidden(&node, A_RESUMES, "lost its right");
    // A writer without an ID cannot come back, so nothing waits for it.
    drop(wait_admitted(&node, "v@single"));
    wait_admitted(&node, "v");
}

// Goal: nothing that an old connection has sent takes effect after the device has reconnected.
// Method: the old sockets stay open, as if the network had lost the client's FIN.
#[test]
fn a_frozen_balancer_delivers_neither_writes_nor_handshakes() {
    let cluster = cluster(1, NEVER);
    let (endpoint, node) = (Endpoint::new(), cluster.at(0));
    let frozen = endpoint.start(&cluster, &[]);
    let mut old = endpoint.connect(A);
    let (mut asked, mut closed) =
        (Handshake::new(&endpoint.target()), Handshake::new(&endpoint.target()));
    assert_eq!(asked.ask(option::INFO, A_RESUMES), ACK);
    process::stop(frozen.pid());
    old.send(&Command::Write { offset: 0, len: 512 }, &[1; 512]).unwrap();
    asked.send(option::GO, A_RESUMES);
    closed.send(option::GO, A_RESUMES);
    closed.0.shutdown(std::net::Shutdown::Write).unwrap();
    let mut new = node.connect(A_RESUMES).unwrap();
    new.write(0, &[2; 512]).unwrap();
    frozen.signal(Signal::CONT);
    assert!(old.receive().is_err(), "the old connection ends without an answer");
    assert_eq!([asked.reply(), closed.reply()], [ERR_PLATFORM; 2]);
    assert_eq!(new.read(0, 512).unwrap(), [2; 512]);
    new.write(0, &[3; 512]).unwrap();
}

// Goal: reports keep the right through a takeover and a failover, and only their absence ends it.
#[test]
fn a_second_machine_replaces_the_writer_of_a_frozen_balancer() {
    let mut cluster = cluster(3, TIMEOUT);
    let endpoint = Endpoint::new();
    let mut before = endpoint.start(&cluster, &[]);
    let mut first = endpoint.connect(A);
    let frozen = endpoint.spawn(&cluster, &[]);
    before.wait_success();
    let (leader, other) = (cluster.wait_leader(), cluster.at(cluster.followers()[0]).target());
    cluster.at_mut(leader).kill_9();
    first.write(0, &[1; 512]).unwrap();
    // A wrong release of the right needs this time.
    thread::sleep(TIMEOUT);
    assert_forbidden(&other, B, "only writer");

    process::stop(frozen.pid());
    let stopped = Instant::now();
    first.send(&Command::Write { offset: 0, len: 512 }, &[2; 512]).unwrap();
    let mut second = wait_admitted(&other, B);
    assert!(stopped.elapsed() >= TIMEOUT / 2, "{:?}", stopped.elapsed());
    second.write(0, &[3; 512]).unwrap();
    frozen.signal(Signal::CONT);
    assert!(first.receive().is_err(), "the old connection ends without an answer");
    assert_eq!(second.read(0, 512).unwrap(), [3; 512]);
    second.disconnect().unwrap();
    assert_forbidden(&endpoint.target(), A_RESUMES, "lost its right");
}

#[test]
fn the_shared_writer_of_a_dead_balancer_yields_after_the_timeout() {
    let cluster = cluster(1, Duration::from_secs(1));
    let mut balancer = cluster.balancer();
    let _lost = balancer.connect("v").unwrap();
    balancer.kill_9();
    wait_admitted(&cluster.at(0).target(), A).write(0, &[1; 512]).unwrap();
}

mod long {
    use super::*;

    // Goal: the timeout starts 10 s after the cut, long before the load balancer drops the
    // connection.
    #[test]
    fn a_machine_that_is_cut_off_loses_its_right_behind_a_live_balancer() {
        let cluster = cluster(1, TIMEOUT);
        let balancer = cluster.balancer();
        let mut first = balancer.connect(A).unwrap();
        first.write(0, &[1; 512]).unwrap();
        // BPF_RET | BPF_K: keep 0 bytes of each packet.
        SockRef::from(&*first.stream()).attach_filter(&[SockFilter::new(6, 0, 0, 0)]).unwrap();
        wait_admitted(&balancer.target(), B).write(0, &[2; 512]).unwrap();
        wait_until("the end of the old connection", || {
            let log = balancer.stderr();
            assert!(!log.contains("has not answered"), "the connection has ended first: {log}");
            log.contains("the session was ended in the log")
        });
    }
}
