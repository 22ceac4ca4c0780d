//! A scheduled snapshot on a follower with a small disk: the disk fills, and a deletion frees it.

use nbd_model::FormatLevel;
use nbd_proto::NbdError;
use nbd_rpc::v1;
use nbd_testkit::{Cluster, NbdClient, tools, wait_until};

use crate::control::grpc::support::{Caller, FLAGS, MIB, target};
use crate::support::small_disk::SmallDisk;

const CHUNK: usize = 64 << 10;

/// The volume's chunks fit on the small disk once, but not twice.
const CHUNKS: u64 = 400;

/// Starts three replicas, of which the last one has `disk`.
fn start(disk: &SmallDisk) -> Cluster {
    let builder = Cluster::builder().replicas(3).auto_create(false);
    let mut cluster = FLAGS.iter().fold(builder, |all, flag| all.argument(flag)).prepare();
    cluster.at_mut(2).set_argument(&format!("--data-dir={}", disk.path().join("data").display()));
    for node in cluster.nodes() {
        node.set_argument("--log-bytes-max=16MiB");
        node.set_argument("--space-reserve=4MiB");
        node.spawn();
    }
    cluster.wait_until_serving();
    cluster
}

/// Writes chunks from `first` on. Returns the first one that had no space, or [`CHUNKS`].
fn write_from(client: &mut NbdClient, first: u64, fill: u8) -> u64 {
    let is_refused = |chunk: &u64| {
        let error = client.write(chunk * CHUNK as u64, &vec![fill; CHUNK]).err();
        error.inspect(|error| assert_eq!(error.nbd_error(), Some(NbdError::NoSpc))).is_some()
    };
    (first..CHUNKS).find(is_refused).unwrap_or(CHUNKS)
}

fn set_schedule(caller: &Caller, volume: u64, schedule: &str) {
    let request = || v1::ConfigureVolumeRequest {
        target: target(),
        volume,
        snapshot_schedule: schedule.to_owned(),
        now_ms: 1,
    };
    caller.call(|mut client| async move { client.configure_volume(request()).await }).unwrap();
}

fn snapshots(caller: &Caller) -> Vec<v1::VolumeSnapshot> {
    let request = || v1::ListSnapshotsRequest { target: target(), limit: 9, ..Default::default() };
    let reply = caller.call(|mut client| async move { client.list_snapshots(request()).await });
    reply.unwrap().snapshots
}

fn delete(caller: &Caller, snapshot: u64) {
    let request = || v1::DeleteSnapshotRequest {
        target: target(),
        snapshot,
        force: true,
        when_unused: false,
    };
    caller.call(|mut client| async move { client.delete_snapshot(request()).await }).unwrap();
}

mod long {
    use super::*;

    #[test]
    fn a_scheduled_snapshot_fills_a_disk_until_it_is_deleted() {
        let disk = match SmallDisk::mount(80 * MIB) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let cluster = start(&disk);
        let caller = Caller::of(cluster.at(0));
        wait_until("the latest level", || caller.shard().format_level == FormatLevel::LATEST.get());
        let volume = caller.create("v", CHUNKS * CHUNK as u64, "").volume.unwrap().id;
        let mut client = cluster.at(0).connect("v").unwrap();
        assert_eq!(write_from(&mut client, 0, 1), CHUNKS);

        set_schedule(&caller, volume, "monthly:2");
        let taken = |node| cluster.at(node).metric(r#"snapshots_automatic_taken_total{shard="0"}"#);
        wait_until("an automatic snapshot", || (0..3).any(|node| taken(node) > Some(0.0)));
        set_schedule(&caller, volume, "none");
        let snapshot = snapshots(&caller).remove(0);
        assert!(snapshot.automatic && snapshot.name.ends_with("-01T00"), "{snapshot:?}");

        let refused = write_from(&mut client, 0, 2);
        assert!((1..CHUNKS).contains(&refused), "{refused} chunks were overwritten");
        client.write(0, &vec![3; CHUNK]).expect("this chunk has its own slot already");
        let mut reader = cluster.at(1).connect(&format!("v@{}", snapshot.name)).unwrap();
        assert!(reader.read(0, 2 * CHUNK).unwrap().iter().all(|byte| *byte == 1));
        cluster.wait_until_equal();
        let preserved = || caller.get("v").unwrap().snapshots.unwrap().bytes;
        wait_until("the preserved chunks", || preserved() == refused * CHUNK as u64);

        snapshots(&caller).iter().for_each(|snapshot| delete(&caller, snapshot.id));
        wait_until("an idle leader to free the space", || preserved() == 0);
        assert_eq!(write_from(&mut client, refused, 2), CHUNKS);
        cluster.wait_until_equal();
        for node in 0..3 {
            assert!(cluster.at(node).health().is_some_and(|health| health.is_ok()), "node {node}");
            assert!(cluster.at(node).metric(r#"shard_preserved_bytes{shard="0"}"#).is_some());
        }
    }
}
