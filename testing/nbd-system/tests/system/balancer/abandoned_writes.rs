//! A client abandons its in-flight requests and continues through another load balancer.

use std::io::Write as _;
use std::thread;
use std::time::{Duration, Instant};

use nbd_proto::Command;
use nbd_testkit::process::{self, Signal};
use nbd_testkit::wait_until;

use crate::balancer::endpoint::Endpoint;
use crate::balancer::support::cluster;

// Goal: a write that is stuck in one load balancer never overwrites data that the client later
// wrote through another.
// Method: freeze the first load balancer. When it resumes, the client's EOF has either arrived or
// is still queued behind a full socket buffer.
#[test]
fn an_abandoned_write_never_overwrites_newer_data() {
    let cluster = cluster();
    let (first, second) = (Endpoint::new(), Endpoint::new());
    let (stopped, _other) = (first.start(&cluster, &[]), second.start(&cluster, &[]));
    for is_full in [false, true] {
        let mut client = first.connect("v");
        client.write(0, &[0; 4096]).unwrap();
        process::stop(stopped.pid());
        let started = Instant::now();
        client.send(&Command::Write { offset: 0, len: 4096 }, &[1; 4096]).unwrap();
        if is_full {
            let stream = client.stream();
            stream.set_write_timeout(Some(Duration::from_millis(200))).unwrap();
            while stream.write(&[0; 64 << 10]).is_ok() {}
        }
        drop(client);
        let mut client = second.connect("v");
        client.write(0, &[1; 4096]).unwrap();
        client.write(0, &[2; 4096]).unwrap();
        thread::sleep(Duration::from_millis(1500).saturating_sub(started.elapsed()));
        stopped.signal(Signal::CONT);
        wait_until("the first client to be cleaned up", || {
            first.get("/sessions").is_some_and(|answer| answer.json()["total"] == 0)
        });
        // Give a wrongly forwarded write time to reach the log.
        thread::sleep(Duration::from_millis(500));
        assert!(client.read(0, 4096).unwrap() == [2; 4096], "the old write overwrote newer data");
    }
}
