//! Reads from the follower on the machine of a front end.
//!
//! All processes use loopback, and `NBD_MACHINE` puts them on different machines.

use std::time::{Duration, Instant};

use nbd_ca::{Mode, Policy};
use nbd_testkit::{Cluster, ClusterBuilder, NbdClient, ServerProcess, nbdctl, wait_until};

use super::repair::{corrupt_reads, damage};
use super::{MIB, assert_pattern, builder, fill, pattern};
use crate::up::support::exits;

/// The index of the node beside the load balancer. A cordon keeps it from leading.
const FOLLOWER: usize = 2;

const WRITER: &str = "v@single:0123456789abcdef0123456789abcdef";

/// The pattern that [`damage`] looks for.
const ROUND: u64 = 3;

struct Site {
    balancer: ServerProcess,
    control: ServerProcess,
    cluster: Cluster,
}

impl Site {
    /// Also returns the single writer of a filled volume, at the load balancer.
    fn start(builder: ClusterBuilder) -> (Self, NbdClient) {
        let mut cluster = builder.prepare();
        cluster.at_mut(FOLLOWER).set_environment("NBD_MACHINE", "near");
        cluster.nodes().iter_mut().for_each(|node| node.spawn());
        cluster.nodes().iter_mut().for_each(|node| node.wait_ready());
        cluster.wait_for_map();
        let mut balancer = cluster.prepare_balancer(&[]);
        balancer.set_environment("NBD_MACHINE", "near");
        balancer.start();
        let site = Self { balancer, control: cluster.control(), cluster };
        site.run(&format!("node drain {} --wait", site.cluster.at(FOLLOWER).name()));
        site.run("volume create v --size=16MiB");
        let mut writer = site.balancer.connect(WRITER).unwrap();
        fill(&mut writer, 0, 16 * MIB, ROUND);
        (site, writer)
    }

    #[track_caller]
    fn run(&self, line: &str) {
        let server = format!("127.0.0.1:{}", self.control.http_address().1);
        exits(nbdctl().env("NBDCTL_SERVER", server).args(line.split(' ')), 0);
    }
}

fn local_reads(front: &ServerProcess) -> f64 {
    front.metric("nbd_local_reads_total{shard=\"0\"}").unwrap_or_default()
}

/// Reads until the follower has answered a small read, and one of several pieces.
#[track_caller]
fn read_locally(front: &ServerProcess, client: &mut NbdClient) {
    let expected = [0, MIB].map(|offset| pattern(offset, ROUND)).concat();
    for len in [4096, expected.len()] {
        let before = local_reads(front);
        wait_until("a local read", || {
            (0..4).for_each(|_| assert!(client.read(0, len).unwrap() == expected[..len]));
            local_reads(front) > before
        });
    }
}

#[track_caller]
fn assert_no_local_reads(front: &ServerProcess, client: &mut NbdClient) {
    let (before, began) = (local_reads(front), Instant::now());
    while began.elapsed() < Duration::from_millis(500) {
        client.read(0, 4096).unwrap();
    }
    assert_eq!(local_reads(front), before);
}

#[test]
fn single_writers_and_snapshots_read_locally_until_a_fence() {
    let policy = Policy { nodes: Mode::Require, ..Policy::all(Mode::Allow) };
    let (site, _) = Site::start(builder().tls(policy));
    site.run("snapshot create v s");
    let node: &ServerProcess = site.cluster.at(FOLLOWER);
    for front in [&site.balancer, node] {
        read_locally(front, &mut front.connect("v@s").unwrap());
        assert_no_local_reads(front, &mut front.connect("v@ro").unwrap());
        let mut writer = front.connect(WRITER).unwrap();
        wait_until("the leader to count local reads", || {
            read_locally(front, &mut writer);
            let page = site.control.get("/api/v1/sessions").json();
            let mut sessions = page["items"].as_array().into_iter().flatten();
            sessions.any(|it| it["attachment"]["local_reads"].as_u64() > Some(0))
        });
        for value in 0..50 {
            writer.write(8 * MIB, &[value; 512]).unwrap();
            assert_eq!(writer.read(8 * MIB, 512).unwrap(), [value; 512]);
        }
        assert_eq!(site.control.send("POST", "/api/v1/volumes/v/fence", &[], "").status, 200);
        writer.read(0, 4096).unwrap_err();
    }
}

#[test]
fn a_frozen_or_killed_follower_fails_no_read() {
    let (mut site, mut writer) = Site::start(builder());
    read_locally(&site.balancer, &mut writer);
    site.cluster.at_mut(FOLLOWER).pause();
    assert_pattern(&mut writer, 0, 16 * MIB, ROUND);
    fill(&mut writer, 8 * MIB, MIB, 4);
    site.cluster.at_mut(FOLLOWER).resume();
    assert_pattern(&mut writer, 8 * MIB, MIB, 4);
    read_locally(&site.balancer, &mut writer);
    site.cluster.at_mut(FOLLOWER).kill_9();
    assert_pattern(&mut writer, 0, 8 * MIB, ROUND);
    site.cluster.at_mut(FOLLOWER).start();
    read_locally(&site.balancer, &mut writer);
}

#[test]
fn a_damaged_follower_fails_no_read_and_is_repaired() {
    let (mut site, mut writer) = Site::start(builder().argument("--scrub-bytes-per-second=0"));
    damage(&mut site.cluster, FOLLOWER, &[0]);
    // Each of these reads has the damaged block.
    read_locally(&site.balancer, &mut writer);
    assert!(corrupt_reads(site.cluster.at(FOLLOWER)) >= 1.0);
}

#[test]
fn the_read_mode_quorum_reads_locally_within_the_limits_of_the_volume() {
    let (site, mut writer) = Site::start(builder().argument("--read-mode=quorum"));
    read_locally(&site.balancer, &mut writer);
    let (json, limit) = ([("Content-Type", "application/json")], r#"{"bandwidth_limit": 4194304}"#);
    assert_eq!(site.control.send("PATCH", "/api/v1/volumes/v", &json, limit).status, 200);
    read_locally(&site.balancer, &mut writer);
    let began = Instant::now();
    assert_pattern(&mut writer, 0, 12 * MIB, ROUND);
    assert!(began.elapsed() > Duration::from_secs(1));
}

#[test]
fn a_setting_turns_local_reads_off() {
    let (site, mut writer) = Site::start(builder().argument("--local-reads=false"));
    assert_no_local_reads(&site.balancer, &mut writer);
}
