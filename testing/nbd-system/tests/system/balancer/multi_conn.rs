//! Connections through different load balancers see the same data, as `CAN_MULTI_CONN` promises.

use nbd_proto::Command;
use nbd_testkit::load::{Load, LoadOptions};
use nbd_testkit::{Cluster, NbdClient, is_zero, require_tools, seed};

use crate::balancer::support::{Balancer, cluster, toml};
use crate::support::command::tool;

/// Bytes of each request.
const BLOCK: usize = 8192;

/// In-flight requests per connection.
const DEPTH: u64 = 64;

fn two_balancers(cluster: &Cluster) -> [Balancer; 2] {
    [(); 2].map(|()| Balancer::of(&toml(cluster)))
}

fn uri(balancer: &Balancer) -> String {
    let (host, port) = balancer.target().address();
    format!("nbd://{host}:{port}/volume")
}

fn connect(balancer: &Balancer) -> NbdClient {
    NbdClient::connect(balancer.target().address(), "volume").unwrap()
}

fn offset(number: u64) -> u64 {
    number * BLOCK as u64
}

/// A block stamped with its number and round.
fn block(number: u64, round: u64) -> Vec<u8> {
    ((number << 32) | (round + 1)).to_le_bytes().repeat(BLOCK / 8)
}

#[test]
fn multi_conn_is_advertised() {
    require_tools!["nbdinfo"];
    let cluster = cluster();
    for balancer in &two_balancers(&cluster) {
        // The exit status carries the result.
        tool("nbdinfo").args(["--can", "multi-conn", &uri(balancer)]).run();
    }
}

#[test]
fn a_write_is_immediately_visible_on_the_other_connection() {
    let cluster = cluster();
    let balancers = two_balancers(&cluster);
    let [mut one, mut other] = balancers.each_ref().map(connect);
    for round in 0..200 {
        let (offset, data) = (round * 7777 % (4 << 20), block(round, round));
        one.write(offset, &data).unwrap();
        assert!(other.read(offset, data.len()).unwrap() == data, "round {round}");
        std::mem::swap(&mut one, &mut other);
    }
    one.trim(0, 4 << 20).unwrap();
    assert!(is_zero(&other.read(0, 4 << 20).unwrap()));
}

// Goal: acknowledged writes are visible on the other connection, even with many requests in flight.
// Method: the connections write alternate blocks concurrently. After each acknowledgement, the
// other connection reads that block.
#[test]
fn pipelined_writes_are_visible_on_the_other_connection() {
    let cluster = cluster();
    let balancers = two_balancers(&cluster);
    let mut clients = balancers.each_ref().map(connect);
    for round in 0..4 {
        let mut blocks = [Vec::new(), Vec::new()];
        for number in 0..2 * DEPTH {
            let index = usize::from(number % 2 == 1);
            let write = Command::Write { offset: offset(number), len: BLOCK as u64 };
            let cookie = clients[index].send(&write, &block(number, round)).unwrap();
            blocks[index].push((cookie, number));
        }
        for _ in 0..DEPTH {
            for index in [0, 1] {
                let (cookie, outcome) = clients[index].receive().unwrap();
                outcome.unwrap();
                let written = blocks[index].iter().find(|(sent, _)| *sent == cookie);
                let number = written.unwrap().1;
                let read = clients[1 - index].read(offset(number), BLOCK).unwrap();
                assert!(read == block(number, round), "block {number} in round {round}");
            }
        }
    }
}

#[test]
fn fio_verifies_its_data_through_another_load_balancer() {
    require_tools!["fio"];
    let cluster = cluster();
    let balancers = two_balancers(&cluster);
    let [one, other] = balancers.each_ref().map(uri);
    let fio = |uri: &str, arguments: &[&str]| {
        let common = ["--name=verify", "--ioengine=nbd", "--iodepth=16", "--rw=randwrite"];
        let content = ["--bs=4k", "--size=4m", "--numjobs=2", "--offset_increment=4m"];
        let verify = ["--verify=crc32c", "--verify_fatal=1", "--verify_state_save=0"];
        let fio = tool("fio").directory(cluster.directory()).args(common);
        fio.arg(format!("--uri={uri}")).args(content).args(verify).args(arguments).run();
    };
    fio(&one, &["--do_verify=0"]);
    fio(&other, &["--verify_only"]);
}

// Goal: the connections stay consistent during failovers.
// Method: read and write one region through both load balancers, then check that every sector's
// history is linearizable.
#[test]
fn two_load_balancers_stay_consistent_during_failovers() {
    let mut cluster = cluster();
    let balancers = two_balancers(&cluster);
    let options =
        LoadOptions { threads: 4, region_bytes: 512 << 10, seed: seed(), ..Default::default() };
    let load = Load::start(&balancers.each_ref().map(Balancer::target), options);
    let wait =
        |answers| load.wait_for_answers(answers).unwrap_or_else(|failure| panic!("{failure}"));
    wait(100);
    for _ in 0..3 {
        let leader = cluster.wait_leader();
        cluster.at_mut(leader).kill_9();
        wait(100);
        cluster.at_mut(leader).start();
        cluster.wait_until_serving();
    }
    let mut finished = load.stop().unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!((finished.reconnects, finished.lost), (0, 0));
    for balancer in &balancers {
        finished.verify(&balancer.target()).unwrap_or_else(|failure| panic!("{failure}"));
    }
    let checked = finished.check_history().unwrap_or_else(|failure| panic!("{failure}"));
    assert!(checked >= 500, "{checked} operations are too few for a useful test");
    cluster.wait_until_equal();
}
