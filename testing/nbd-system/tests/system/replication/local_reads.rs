//! Reads from the follower on the machine of a front end.
//!
//! All processes use loopback, and `NBD_MACHINE` puts them on different machines.

use std::time::{Duration, Instant};
use std::{fs, thread};

use nbd_ca::{Mode, Policy};
use nbd_proto::Command;
use nbd_testkit::{
    Cluster, ClusterBuilder, NbdClient, ServerProcess, SlowDisk, nbdctl, wait_for, wait_until,
};

use super::repair::{corrupt_reads, damage};
use super::{MIB, assert_pattern, builder, fill, pattern};
use crate::up::support::exits;

/// The index of the node beside the load balancer. The other nodes are the preferred leaders.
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
        Self::start_prepared(builder.prepare())
    }

    /// Also returns the disk of the node at `index`.
    fn with_slow_disk(index: usize) -> (Self, NbdClient, SlowDisk) {
        let mut cluster = builder().prepare();
        let disk = SlowDisk::install(cluster.at_mut(index));
        let (site, writer) = Self::start_prepared(cluster);
        (site, writer, disk)
    }

    fn start_prepared(mut cluster: Cluster) -> (Self, NbdClient) {
        let text = fs::read_to_string(cluster.cluster_file()).unwrap();
        let preferred = "preferred_leaders = [\"nbd-1-1\", \"nbd-1-2\"]\n[volumes]";
        fs::write(cluster.cluster_file(), text.replace("[volumes]", preferred)).unwrap();
        cluster.at_mut(FOLLOWER).set_environment("NBD_MACHINE", "near");
        cluster.nodes().iter_mut().for_each(|node| node.spawn());
        cluster.nodes().iter_mut().for_each(|node| node.wait_ready());
        cluster.wait_for_map();
        let mut balancer = cluster.prepare_balancer(&[]);
        balancer.set_environment("NBD_MACHINE", "near");
        balancer.start();
        let site = Self { balancer, control: cluster.control(), cluster };
        // This is faster than to wait for a preferred leader.
        for step in ["drain --wait", "uncordon"] {
            site.run(&format!("node {step} nbd-1-3"));
            site.run(&format!("node {step} nbd-1-2"));
        }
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

    /// Waits until the warnings about the speed of disks are `expected`, each as kind and node.
    fn wait_for_disk_warnings(&self, expected: &[[&str; 2]]) {
        wait_for("the warnings about disks", || {
            let health = self.control.get("/api/v1/cluster/health").json();
            let warnings = health["warnings"].as_array().into_iter().flatten();
            let found =
                warnings.map(|it| ["kind", "node"].map(|field| it[field].as_str().unwrap_or("")));
            let found = found.filter(|[kind, _]| ["disk_slow", "disk_hung"].contains(kind));
            found.eq(expected.iter().copied()).then_some(()).ok_or_else(|| health.to_string())
        });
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

/// Reads for half a second, and returns how many of these reads were local.
fn count_local_reads(front: &ServerProcess, client: &mut NbdClient) -> f64 {
    let (before, began) = (local_reads(front), Instant::now());
    while began.elapsed() < Duration::from_millis(500) {
        client.read(0, 4096).unwrap();
    }
    local_reads(front) - before
}

#[track_caller]
fn assert_no_local_reads(front: &ServerProcess, client: &mut NbdClient) {
    assert_eq!(count_local_reads(front, client), 0.0);
}

/// Attaches six clients, prepares each, and calls `go`. Then each has 128 reads in flight.
fn read_deeply(
    front: &ServerProcess,
    export: &str,
    prepare: impl Fn(&mut NbdClient),
    go: impl Fn(),
) {
    let mut clients = [(); 6].map(|()| front.connect(export).unwrap());
    clients.iter_mut().for_each(prepare);
    go();
    for client in &mut clients {
        for block in 0..128 {
            let read = Command::Read { offset: block * 8192, len: 4096, dont_fragment: false };
            client.send(&read, &[]).unwrap();
        }
    }
    for client in &mut clients {
        (0..128).for_each(|_| drop(client.receive().unwrap().1.unwrap()));
    }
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

#[test]
fn a_cordon_ends_local_reads_on_open_links() {
    let (site, _) = Site::start(builder());
    site.run("snapshot create v s");
    let fronts: [&ServerProcess; 2] = [&site.balancer, site.cluster.at(FOLLOWER)];
    let mut readers = fronts.map(|front| (front, front.connect("v@s").unwrap()));
    readers.iter_mut().for_each(|(front, reader)| read_locally(front, reader));
    site.run("node drain nbd-1-3 --wait");
    for (front, reader) in &mut readers {
        wait_until("local reads to end", || count_local_reads(front, reader) == 0.0);
        assert_no_local_reads(front, reader);
        assert_no_local_reads(front, &mut front.connect("v@s").unwrap());
    }
    site.run("node uncordon nbd-1-3");
    readers.iter_mut().for_each(|(front, reader)| read_locally(front, reader));
}

// Bug: a follower kept all reads of its machine, as long as each took less than 250 ms.
#[test]
fn a_slow_follower_loses_its_reads_until_it_is_fast_again() {
    let (site, _, disk) = Site::with_slow_disk(FOLLOWER);
    site.run("snapshot create v s");
    let fronts: [&ServerProcess; 2] = [&site.balancer, site.cluster.at(FOLLOWER)];
    let mut readers = fronts.map(|front| (front, front.connect("v@s").unwrap()));
    readers.iter_mut().for_each(|(front, reader)| read_locally(front, reader));
    disk.delay_reads(Duration::from_millis(150));
    thread::scope(|scope| {
        for (front, reader) in &mut readers {
            scope.spawn(|| {
                let (before, began, mut reads) = (local_reads(front), Instant::now(), 0.0);
                while began.elapsed() < Duration::from_secs(4) {
                    reader.read(0, 4096).unwrap();
                    reads += 1.0;
                }
                let local = local_reads(front) - before;
                assert!(local < reads / 2.0, "{local} of {reads} reads were local");
            });
        }
    });
    disk.heal();
    readers.iter_mut().for_each(|(front, reader)| read_locally(front, reader));
}

#[test]
fn health_names_a_follower_with_slow_reads_that_no_client_uses() {
    let (site, _, disk) = Site::with_slow_disk(FOLLOWER);
    disk.delay_reads(Duration::from_millis(150));
    site.wait_for_disk_warnings(&[["disk_slow", "nbd-1-3"]]);
    disk.heal();
    site.wait_for_disk_warnings(&[]);
}

// Bug: reads from the page cache blocked all threads of the node's runtime.
#[test]
fn a_follower_whose_reads_hang_serves_its_clients_and_is_named() {
    let (site, _, disk) = Site::with_slow_disk(FOLLOWER);
    site.run("snapshot create v s");
    let node = site.cluster.at(FOLLOWER);
    read_deeply(node, "v@s", |reader| read_locally(node, reader), || disk.hang_reads());
    assert_eq!(node.get("/metrics").status, 200);
    site.wait_for_disk_warnings(&[["disk_hung", "nbd-1-3"]]);
}

#[test]
fn a_leader_whose_reads_hang_hands_over_and_serves_its_clients() {
    let (site, _, disk) = Site::with_slow_disk(0);
    wait_for("the preferred leader", || {
        site.cluster.leader().filter(|it| *it == 0).ok_or_else(String::new)
    });
    let node = site.cluster.at(0);
    read_deeply(node, "v@ro", |_| {}, || disk.hang_reads());
    assert_eq!(node.get("/metrics").status, 200);
    assert!(node.stderr().contains("reads from the leader's disk hang"));
}
