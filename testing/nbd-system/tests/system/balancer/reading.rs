//! Large reads are forwarded in pieces and survive a failover.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::thread;
use std::time::{Duration, Instant};

use nbd_proto::{Command, NbdError, ReplyStyle};
use nbd_testkit::{Cluster, ConnectOptions, NbdClient, Reply, wait_until};

use crate::balancer::support::{Balancer, cluster, start, toml};

const MIB: usize = 1 << 20;

/// The maximum length of a read.
const LARGEST: usize = 32 * MIB;

/// Shorter than any failover, but far longer than the rest of an undisturbed read.
const INTERRUPTED_MIN: Duration = Duration::from_millis(250);

/// Bytes that vary with their position.
fn pattern(len: usize) -> Vec<u8> {
    (0..len as u64).map(|at| (at.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8).collect()
}

fn connect(balancer: &Balancer, replies: ReplyStyle) -> NbdClient {
    let export = "v".to_owned();
    let options = ConnectOptions { export, replies, ..ConnectOptions::default() };
    NbdClient::connect_with(balancer.target().address(), &options).unwrap()
}

fn fill(client: &mut NbdClient, bytes: &[u8]) {
    for (number, part) in bytes.chunks(4 * MIB).enumerate() {
        client.write((number * 4 * MIB) as u64, part).unwrap();
    }
}

fn read(len: usize) -> Command {
    Command::Read { offset: 0, len: len as u64, dont_fragment: false }
}

/// Waits until the first bytes of a reply arrive.
fn await_bytes(client: &mut NbdClient) {
    loop {
        match client.stream().peek(&mut [0]) {
            // Retry after a signal; see `nbd_testkit::read_some`.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            seen => {
                assert_eq!(seen.unwrap(), 1);
                return;
            }
        }
    }
}

// Goal: the next leader correctly completes a partly answered read. The client sees only a pause.
// Method: freeze the leader during a maximum-size read. With chunked replies, wait for the first
// bytes. A simple reply starts only when all data is ready, so freeze right away.
#[test]
fn a_read_is_finished_by_the_next_leader() {
    let mut cluster = cluster();
    let balancer = Balancer::of(&toml(&cluster));
    let bytes = pattern(LARGEST);
    fill(&mut connect(&balancer, ReplyStyle::Extended), &bytes);
    for replies in [ReplyStyle::Extended, ReplyStyle::Structured, ReplyStyle::Simple] {
        let mut client = connect(&balancer, replies);
        let mut interrupted = false;
        for _ in 0..10 {
            let leader = cluster.wait_leader();
            balancer.wait_leader(cluster.at(leader));
            let cookie = client.send(&read(LARGEST), &[]).unwrap();
            if replies == ReplyStyle::Simple {
                thread::sleep(Duration::from_millis(5));
            } else {
                await_bytes(&mut client);
            }
            cluster.at_mut(leader).pause();
            let paused = Instant::now();
            let (replied, outcome) = client.receive().unwrap();
            let Ok(Reply::Data(found)) = outcome else { panic!("{replies:?}: {outcome:?}") };
            assert!(replied == cookie && found == bytes, "{replies:?}: wrong bytes");
            interrupted = paused.elapsed() > INTERRUPTED_MIN;
            cluster.at_mut(leader).resume();
            cluster.wait_until_serving();
            if interrupted {
                break;
            }
        }
        assert!(interrupted, "{replies:?}: every read was over before its leader was frozen");
    }
    balancer.stop();
}

/// Flips a bit of the block at `offset` in the only replica's data file. A restart first ensures
/// that reads use this file.
fn damage(cluster: &mut Cluster, bytes: &[u8], offset: usize) {
    let file = cluster.node().data_directory().join("data");
    let find_block = || {
        let content = fs::read(&file).unwrap();
        content.chunks_exact(4096).position(|block| *block == bytes[offset..offset + 4096])
    };
    wait_until("the data to be flushed", || find_block().is_some());
    cluster.node_mut().restart();
    cluster.wait_until_serving();
    let position = find_block().unwrap() as u64 * 4096 + 100;
    let data = File::options().read(true).write(true).open(&file).unwrap();
    let mut byte = [0];
    data.read_exact_at(&mut byte, position).unwrap();
    data.write_all_at(&[byte[0] ^ 0x10], position).unwrap();
    data.sync_all().unwrap();
}

// Goal: a read that fails midway gets the error that the protocol requires, and other requests are
// unaffected.
// Method: damage the only copy of a block in the third MiB.
#[test]
fn a_read_that_fails_midway_reports_the_offset() {
    let mut cluster = start(Cluster::builder());
    let balancer = Balancer::of(&toml(&cluster));
    let bytes = pattern(16 * MIB);
    let mut client = connect(&balancer, ReplyStyle::Extended);
    fill(&mut client, &bytes);
    damage(&mut cluster, &bytes, 2 * MIB + 8 * 4096);
    for (replies, offset) in [
        (ReplyStyle::Extended, Some(2 * MIB as u64)),
        (ReplyStyle::Structured, Some(2 * MIB as u64)),
        (ReplyStyle::Simple, None),
    ] {
        let mut client = connect(&balancer, replies);
        client.send(&read(4 * MIB), &[]).unwrap();
        let (_, outcome) = client.receive().unwrap();
        let error = outcome.unwrap_err();
        assert_eq!((error.error, error.offset), (NbdError::Io, offset), "{replies:?}");
        assert_eq!(
            client.read(0, 2 * MIB).unwrap(),
            bytes[..2 * MIB],
            "the connection stays usable"
        );
        if replies != ReplyStyle::Simple {
            // With DF, no data is forwarded before the error.
            let whole = Command::Read { offset: 0, len: 4 * MIB as u64, dont_fragment: true };
            client.send(&whole, &[]).unwrap();
            let error = client.receive().unwrap().1.unwrap_err();
            assert_eq!((error.error, error.offset), (NbdError::Io, None), "{replies:?}");
        }
    }
    balancer.stop();
}
