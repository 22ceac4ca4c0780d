//! Limits that protect clients from each other.

use std::io::Read as _;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use nbd_front::limits::HANDSHAKE_DEADLINE;
use nbd_proto::{ClientGoal, Command, ReplyStyle};
use nbd_testkit::process::rss_peak_bytes;
use nbd_testkit::{ConnectOptions, NbdClient, wait_until};

use crate::balancer::endpoint::Endpoint;
use crate::balancer::support::cluster;

#[test]
fn connections_past_the_limit_are_closed_and_the_others_served() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let _balancer = endpoint.start(&cluster, &["--connections-max=3"]);
    let mut clients: Vec<_> = (0..3).map(|n| endpoint.connect(&format!("v{n}"))).collect();
    let mut fourth = TcpStream::connect(endpoint.target().address()).unwrap();
    let mut greeting = Vec::new();
    // The connection may be closed or reset. In both cases there is no greeting.
    let _ = fourth.read_to_end(&mut greeting);
    assert!(greeting.is_empty());
    assert_eq!(endpoint.metric("nbd_connections_refused_total"), Some(1.0));
    for client in &mut clients {
        client.write(0, &[1; 512]).unwrap();
    }
    drop(clients.pop());
    wait_until("a free connection slot", || {
        NbdClient::connect(endpoint.target().address(), "v3").is_ok()
    });
}

#[test]
fn a_client_that_does_not_finish_its_handshake_is_closed_in_time() {
    let cluster = cluster();
    let endpoint = Endpoint::new();
    let _balancer = endpoint.start(&cluster, &[]);
    let started = Instant::now();
    let mut silent = TcpStream::connect(endpoint.target().address()).unwrap();
    silent.set_read_timeout(Some(3 * HANDSHAKE_DEADLINE)).unwrap();
    let mut received = Vec::new();
    silent.read_to_end(&mut received).unwrap();
    assert_eq!(received.len(), 18, "the greeting, and no more");
    let lasted = started.elapsed();
    assert!(lasted >= HANDSHAKE_DEADLINE && lasted < 2 * HANDSHAKE_DEADLINE, "{lasted:?}");
}

mod timed {
    use super::*;

    // Goal: in-flight requests stay within the memory budget, and small requests are still served.
    // Method: request 1 GiB in maximum-size reads and never read the replies.
    #[test]
    fn large_requests_stay_within_the_budget_and_do_not_block_small_ones() {
        const BUDGET: u64 = 64 << 20;
        const LARGE: u64 = 32 << 20;
        let cluster = cluster();
        let endpoint = Endpoint::new();
        let balancer = endpoint.start(&cluster, &["--request-bytes-max=64MiB"]);
        let mut small = endpoint.connect("small");
        small.write(0, &[5; 4096]).unwrap();
        let before = rss_peak_bytes(balancer.pid());
        let mut greedy: Vec<_> = (0..8)
            .map(|_| {
                // Simple replies cannot encode holes, so zeroes take memory too.
                let options = ConnectOptions {
                    export: "large".to_owned(),
                    replies: ReplyStyle::Simple,
                    goal: ClientGoal::ExportName,
                    allocation_context: false,
                    ..ConnectOptions::default()
                };
                NbdClient::connect_with(endpoint.target().address(), &options).unwrap()
            })
            .collect();
        for client in &mut greedy {
            for _ in 0..4 {
                let read = Command::Read { offset: 0, len: LARGE, dont_fragment: false };
                client.send(&read, &[]).unwrap();
            }
        }
        let started = Instant::now();
        let mut slowest = Duration::ZERO;
        while started.elapsed() < Duration::from_secs(8) {
            let sent_at = Instant::now();
            assert_eq!(small.read(0, 4096).unwrap(), [5; 4096]);
            slowest = slowest.max(sent_at.elapsed());
        }
        assert!(slowest < Duration::from_secs(2), "{slowest:?}");
        let grown = rss_peak_bytes(balancer.pid()) - before;
        // The budget does not count pieces that are in transit from the leader.
        assert!(grown < BUDGET + LARGE, "{} MiB", grown >> 20);
        assert!(grown > LARGE / 2, "{} MiB: the large reads did not start", grown >> 20);
    }
}
