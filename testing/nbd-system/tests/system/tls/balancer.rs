//! NBD clients with TLS: the policy, refusals, changing files, takeovers and memory.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::thread;
use std::time::Duration;

use bytes::BytesMut;
use nbd_proto::Command;
use nbd_proto::constants::{option, option_reply};
use nbd_proto::option::encode_option;
use nbd_testkit::load::{Load, LoadOptions};
use nbd_testkit::nbd_ca::{BALANCER, Mode, Policy, Role, Validity};
use nbd_testkit::nbd_tls::Tls;
use nbd_testkit::process::{self, Signal};
use nbd_testkit::{
    ClientError, Cluster, DEADLINE, NbdClient, Reply, Target, TestCa, read_some, seed, wait_until,
};

use crate::balancer::endpoint::{Endpoint, Process};
use crate::balancer::support::start;

/// One node without TLS, and a load balancer with a TLS directory.
struct Fixture {
    balancer: Process,
    endpoint: Endpoint,
    cluster: Cluster,
    ca: TestCa,
}

fn policy(clients: Mode) -> Policy {
    Policy { clients, ..Policy::all(Mode::Allow) }
}

fn flag(ca: &TestCa) -> String {
    format!("--tls={}", ca.balancer().display())
}

impl Fixture {
    fn start(clients: Mode, flags: &[&str]) -> Self {
        let (ca, cluster) = (TestCa::new("test", &[], policy(clients)), start(Cluster::builder()));
        let endpoint = Endpoint::new();
        let balancer = endpoint.start(&cluster, &[&[flag(&ca).as_str()], flags].concat());
        Self { balancer, endpoint, cluster, ca }
    }

    /// The load balancer, as a client with the directory `dir` sees it.
    fn target(&self, dir: &Path) -> Target {
        self.endpoint.target().with_tls(Tls::open_client(dir).unwrap())
    }

    /// The load balancer, as a new client sees it.
    fn target_of(&self, name: &str) -> Target {
        self.target(&self.ca.client(name))
    }

    fn wait_line(&self, parts: &[&str]) {
        let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
        wait_until(&format!("a line with {parts:?}"), || self.balancer.log().lines().any(has_all));
    }

    fn set_policy(&self, clients: Mode, logged: &str) {
        self.ca.set_policy(BALANCER, &policy(clients));
        self.wait_line(&["TLS files reloaded", logged]);
    }
}

#[track_caller]
fn assert_served(client: &mut NbdClient) {
    client.write(512, &[7; 100_000]).unwrap();
    assert!(client.read(512, 100_000).unwrap() == [7; 100_000]);
}

#[track_caller]
fn assert_refused(attached: Result<NbdClient, ClientError>, expected: u32) {
    let is_expected =
        matches!(attached, Err(ClientError::Refused { error, .. }) if error == expected);
    assert!(is_expected, "{attached:?}");
}

#[track_caller]
fn assert_closed(client: &mut NbdClient) {
    match read_some(client.stream(), &mut [0]) {
        Ok(count) => assert_eq!(count, 0),
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset),
    }
}

// Goal: `require` never falls back to a plain connection.
#[test]
fn the_policy_applies_to_new_clients_and_keeps_attached_ones() {
    let fixture = Fixture::start(Mode::Off, &[]);
    let (plain, secured) = (fixture.endpoint.target(), fixture.target_of("alice"));
    assert_refused(secured.connect("v"), option_reply::ERR_POLICY);
    let mut clients = vec![plain.connect("v").unwrap()];
    fixture.set_policy(Mode::Allow, "clients allow");
    clients.extend([plain.connect("v").unwrap(), secured.connect("v").unwrap()]);
    fixture.set_policy(Mode::Require, "clients require");
    assert_refused(plain.connect("v"), option_reply::ERR_TLS_REQD);
    fixture.wait_line(&["plain client refused"]);
    clients.push(secured.connect("v").unwrap());
    clients.iter_mut().for_each(assert_served);

    // The load balancer and the leader both know who uses TLS.
    let expected = [None, None, Some("alice"), Some("alice")];
    let own = fixture.endpoint.get("/sessions").unwrap().json();
    let listed = fixture.cluster.control().get("/api/v1/sessions").json();
    let of_leader = listed["items"].as_array().unwrap().iter().map(|it| &it["attachment"]);
    for sessions in
        [own["sessions"].as_array().unwrap().iter().collect(), Vec::from_iter(of_leader)]
    {
        for (client, certificate) in clients.iter_mut().zip(expected) {
            let address = client.stream().local_addr().unwrap().to_string();
            let session = sessions.iter().find(|session| session["client"] == address).unwrap();
            assert_eq!(session["tls"], certificate.is_some(), "{session}");
            assert_eq!(session["certificate"].as_str(), certificate, "{session}");
        }
    }
}

#[test]
fn each_refusal_has_a_log_line_with_its_reason() {
    let fixture = Fixture::start(Mode::Require, &[]);
    let (ca, other) = (&fixture.ca, TestCa::new("test", &[], Policy::default()));
    let foreign = other.client("stranger");
    fs::copy(ca.balancer().join("ca-cert.pem"), foreign.join("ca-cert.pem")).unwrap();
    let anonymous = tempfile::tempdir().unwrap();
    fs::copy(ca.balancer().join("ca-cert.pem"), anonymous.path().join("ca-cert.pem")).unwrap();
    let expired = ca.issue(Role::Client, "old", Validity::expired());
    for (dir, reason, name) in [
        (&*foreign, "foreign_ca", "stranger"),
        (&expired, "expired", "old"),
        (anonymous.path(), "no_certificate", ""),
        (&ca.balancer(), "no_rights", "balancer"),
    ] {
        fixture.target(dir).connect("v").unwrap_err();
        fixture.wait_line(&["TLS client refused", reason, name]);
    }
    let admin = ca.issue(Role::Admin, "root", Validity::default());
    assert_served(&mut fixture.target(&admin).connect("v").unwrap());
    assert_served(&mut fixture.target(&ca.control()).connect("v").unwrap());
    assert!(!fixture.balancer.log().contains("PRIVATE KEY"));
}

// Plain bytes either arrive with STARTTLS, or in place of the TLS handshake.
#[test]
fn plain_bytes_behind_starttls_end_the_connection() {
    let fixture = Fixture::start(Mode::Allow, &[]);
    let (mut start_tls, mut injected) = (BytesMut::from(&[0, 0, 0, 3][..]), BytesMut::new());
    encode_option(&mut start_tls, option::STARTTLS, &[]);
    encode_option(&mut injected, option::EXPORT_NAME, b"injected");
    let connect = |first: &[u8], answered: usize| {
        let mut stream = TcpStream::connect(fixture.endpoint.target().address()).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.write_all(first).unwrap();
        stream.read_exact(&mut vec![0; answered]).unwrap();
        stream
    };
    let mut hasty = connect(&[&start_tls[..], &injected].concat(), 18);
    assert_eq!(read_some(&mut hasty, &mut [0]).unwrap(), 0);
    fixture.wait_line(&["unencrypted data behind NBD_OPT_STARTTLS"]);
    let mut late = connect(&start_tls, 18 + 20);
    late.write_all(&injected).unwrap();
    late.read_to_end(&mut Vec::new()).unwrap();
    fixture.wait_line(&["TLS client refused", "not_tls"]);
    assert!(!fixture.balancer.log().contains("injected"));
}

// Goal: bad files are harmless, and a revocation disconnects.
#[test]
fn changing_files_disturb_only_a_revoked_client() {
    let fixture = Fixture::start(Mode::Require, &[]);
    let (authority, dir) = (fixture.ca.authority(), fixture.ca.balancer());
    let (alice, bob) = (fixture.target_of("alice"), fixture.target_of("bob"));
    let options =
        LoadOptions { threads: 2, region_bytes: 1 << 20, seed: seed(), ..Default::default() };
    let load = Load::start(std::slice::from_ref(&alice), options);
    let mut idle = bob.connect("v").unwrap();
    let left = || fixture.endpoint.metric("tls_certificate_seconds_left").unwrap();
    assert!(left() > 399.0 * 86_400.0);

    fs::copy(fixture.ca.control().join("server-key.pem"), dir.join("server-key.pem")).unwrap();
    fixture.wait_line(&["cannot use a TLS file", "the key does not match"]);
    assert_served(&mut alice.connect("v").unwrap());
    authority.renew(&[BALANCER], &[], Some(Validity::days(10))).unwrap();
    wait_until("the new certificate", || left() < 11.0 * 86_400.0);
    assert_served(&mut alice.connect("v").unwrap());
    assert_served(&mut idle);

    authority.revoke("bob").unwrap();
    assert_closed(&mut idle);
    fixture.wait_line(&["connection ended", "bob", "revoked"]);
    bob.connect("v").unwrap_err();
    fixture.wait_line(&["TLS client refused", "bob", "revoked"]);

    load.wait_for_answers(20).unwrap();
    let mut finished = load.stop().unwrap();
    assert_eq!((finished.reconnects, finished.lost), (0, 0));
    finished.verify(&alice).unwrap();
    assert_eq!(fixture.balancer.log().matches("the key does not match").count(), 1);
}

#[test]
fn a_takeover_moves_plain_clients_and_drains_tls_clients() {
    let mut fixture = Fixture::start(Mode::Allow, &["--drain-deadline=10m"]);
    let alice = fixture.target_of("alice");
    let (mut plain, mut secured) = (fixture.endpoint.connect("v"), alice.connect("v").unwrap());
    let flags = [&flag(&fixture.ca), "--drain-deadline=1s"];
    let mut second = fixture.endpoint.spawn(&fixture.cluster, &flags);
    fixture.wait_line(&["handed over to another process"]);
    fixture.wait_line(&["cannot hand off a client with TLS", "alice"]);
    assert_served(&mut plain);
    assert_served(&mut secured);
    assert_eq!(fixture.balancer.ended(), None);
    secured.disconnect().unwrap();
    fixture.balancer.wait_success();

    // This client stays until the deadline, and then reconnects.
    let mut secured = alice.connect("v").unwrap();
    let _third = fixture.endpoint.spawn(&fixture.cluster, &flags);
    assert_closed(&mut secured);
    second.wait_success();
    assert!(second.log().contains("drain deadline passed"));
    assert_served(&mut plain);
    assert_served(&mut alice.connect("v").unwrap());
}

// Goal: probes tell a client that half-closes from one that has left, as they do without TLS.
// Method: freeze the load balancer, so that it finds the request and the end together.
#[test]
fn a_half_closed_client_is_answered_and_an_abandoned_write_is_dropped() {
    let fixture = Fixture::start(Mode::Require, &[]);
    let alice = fixture.target_of("alice");
    let [mut waiting, mut leaving] = ["v", "v"].map(|export| alice.connect(export).unwrap());
    process::stop(fixture.balancer.pid());
    waiting.send(&Command::Write { offset: 0, len: 4096 }, &[1; 4096]).unwrap();
    waiting.stream().shutdown(Shutdown::Write).unwrap();
    leaving.send(&Command::Write { offset: 4096, len: 4096 }, &[2; 4096]).unwrap();
    leaving.stream().shutdown(Shutdown::Write).unwrap();
    drop(leaving);
    // A shorter pause does not make a write suspect.
    thread::sleep(Duration::from_millis(1500));
    fixture.balancer.signal(Signal::CONT);
    assert_eq!(waiting.receive().unwrap().1, Ok(Reply::Done));
    drop(waiting);
    wait_until("both to be gone", || fixture.endpoint.metric("nbd_connections") == Some(0.0));
    let content = alice.connect("v").unwrap().read(0, 8192).unwrap();
    assert!(content == [[1; 4096], [0; 4096]].concat());
}

mod long {
    use super::*;

    #[test]
    fn idle_tls_clients_take_little_memory() {
        const CLIENTS: u64 = 250;
        /// The resident memory that 2,000 idle clients may add to a load balancer.
        const BYTES_OF_2000: u64 = 150 << 20;
        let fixture = Fixture::start(Mode::Require, &[]);
        let alice = fixture.target_of("alice");
        let attach = |_| {
            let mut client = alice.connect("v").unwrap();
            client.write(0, &[1; 4096]).unwrap();
            client
        };
        // Warm up, so that one-time allocations are part of the baseline.
        drop((0..10).map(attach).collect::<Vec<_>>());
        let before = process::rss_bytes(fixture.balancer.pid());
        let mut clients: Vec<NbdClient> = (0..CLIENTS).map(attach).collect();
        let grown = process::rss_bytes(fixture.balancer.pid()).saturating_sub(before);
        println!("{CLIENTS} clients add {} KiB to {} KiB", grown >> 10, before >> 10);
        assert!(
            grown < BYTES_OF_2000 * CLIENTS / 2000,
            "{CLIENTS} clients take {} KiB",
            grown >> 10
        );
        for client in &mut clients {
            assert_eq!(client.read(0, 4096).unwrap(), [1; 4096]);
        }
    }
}
