//! Clients of snapshots, and clients of volumes that are rolled back.

use std::num::NonZeroU32;

use nbd_model::{ShardId, shard_of};
use nbd_proto::NbdError;
use nbd_proto::constants::TransmissionFlags;
use nbd_proto::constants::option_reply::{ERR_POLICY, ERR_UNKNOWN};
use nbd_testkit::{ClientError, Cluster, NbdClient, Snapshots, Target, list_exports, wait_until};

use crate::balancer::endpoint::Endpoint;
use crate::balancer::support::{Balancer, start, toml};

const SIZE: u64 = 1 << 20;

/// Starts a cluster. The first block of the volume `v` holds 2, and held 1 at `v@monday`. Also
/// returns the id of that snapshot.
fn cluster_with_snapshot() -> (Cluster, Snapshots, String) {
    let cluster = start(Cluster::builder().replicas(3).default_size("1MiB"));
    let snapshots = Snapshots::of(&cluster);
    let mut writer = cluster.at(0).connect("v").unwrap();
    writer.write(0, &[1; 4096]).unwrap();
    let id = snapshots.create("v", "monday");
    writer.write(0, &[2; 8192]).unwrap();
    writer.disconnect().unwrap();
    (cluster, snapshots, id)
}

#[track_caller]
fn assert_refused(server: &Target, export: &str, code: u32, reason: &str) {
    match server.connect(export) {
        Err(ClientError::Refused { error, message, .. }) => {
            assert!(error == code && message.contains(reason), "{export}: {error:#x} {message}");
        }
        other => panic!("{export} is not refused: {other:?}"),
    }
}

#[track_caller]
fn assert_reads_monday(client: &mut NbdClient) {
    assert_eq!(client.read(0, 8192).unwrap(), [[1; 4096], [0; 4096]].concat());
    let extents = client.block_status(0, SIZE).unwrap();
    let extents: Vec<_> = extents.iter().map(|extent| (extent.len, extent.hole)).collect();
    assert_eq!(extents, [(4096, false), (SIZE - 4096, true)]);
    assert_eq!(client.write(0, &[3; 512]).unwrap_err().nbd_error(), Some(NbdError::Perm));
    assert_eq!(client.trim(0, 4096).unwrap_err().nbd_error(), Some(NbdError::Perm));
    assert_eq!(client.read(SIZE, 512).unwrap_err().nbd_error(), Some(NbdError::Inval));
}

/// Asserts that no read succeeds, and that the server closes the connection.
#[track_caller]
fn assert_disconnected(client: &mut NbdClient) {
    wait_until("the end of the connection", || match client.read(0, 4096).map(|data| data[0]) {
        Ok(byte) => panic!("an ended session has read {byte}"),
        Err(ClientError::Closed | ClientError::Io(_)) => true,
        Err(error) => {
            assert_eq!(error.nbd_error(), Some(NbdError::Shutdown), "{error}");
            false
        }
    });
}

#[test]
fn a_snapshot_is_read_at_every_server_until_it_is_deleted() {
    let (mut cluster, snapshots, id) = cluster_with_snapshot();
    let (endpoint, splicing) = (Endpoint::new(), cluster.balancer_with(&["--mode=splice"]));
    let mut first_balancer = endpoint.start(&cluster, &[]);
    let leader = cluster.wait_leader();
    let follower = cluster.at(cluster.followers()[0]).target();
    let servers = [endpoint.target(), splicing.target(), follower, cluster.at(leader).target()];
    let mut clients = Vec::new();
    for server in &servers {
        assert_refused(server, "v@tuesday", ERR_UNKNOWN, "has no snapshot with this name");
        for export in ["w@monday", "w@monday@single", "v@a..b"] {
            assert_refused(server, export, ERR_UNKNOWN, "no such volume or snapshot");
        }
        assert_refused(server, "v@monday@single", ERR_POLICY, "a snapshot is read-only");
        assert_eq!(list_exports(server.address()).unwrap(), ["v"]);
        for export in ["v@monday", "v@monday@ro"] {
            let mut client = server.connect(export).unwrap();
            let export = &client.attached().export;
            assert_eq!(export.name.as_ref().unwrap().as_str(), "v@monday");
            assert!(export.flags.contains(TransmissionFlags::READ_ONLY));
            assert!(export.flags.contains(TransmissionFlags::CAN_MULTI_CONN));
            assert_reads_monday(&mut client);
            clients.push(client);
        }
    }
    let sessions = snapshots.get("/sessions");
    let sessions = sessions["items"].as_array().unwrap();
    let readers =
        sessions.iter().filter(|it| it["volume"] == "v@monday" && it["read_only"] == true);
    assert_eq!(readers.count(), clients.len(), "{sessions:?}");
    assert_eq!(splicing.get("/sessions").json()["sessions"][0]["export"], "v@monday");

    let _second_balancer = endpoint.spawn(&cluster, &["--drain-deadline=10m"]);
    first_balancer.wait_success();
    // The last two clients are attached to the leader.
    clients.truncate(clients.len() - 2);
    cluster.at_mut(leader).kill_9();
    clients.iter_mut().for_each(assert_reads_monday);

    snapshots.delete(&id);
    snapshots.create("v", "monday");
    clients.iter_mut().for_each(assert_disconnected);
    assert_eq!(endpoint.connect("v@monday").read(0, 8192).unwrap(), [2; 8192]);
}

#[test]
fn no_client_reads_across_a_rollback() {
    let (cluster, snapshots, _) = cluster_with_snapshot();
    let (replaying, splicing) = (cluster.balancer(), cluster.balancer_with(&["--mode=splice"]));
    let mut clients = Vec::new();
    for server in [replaying.target(), splicing.target()].iter().chain(&cluster.targets()) {
        clients.extend(["v", "v@ro"].map(|export| server.connect(export).unwrap()));
    }
    let mut of_snapshot = replaying.connect("v@monday").unwrap();
    std::thread::scope(|scope| {
        for client in &mut clients {
            assert_eq!(client.read(0, 4096).unwrap(), [2; 4096]);
            scope.spawn(|| {
                wait_until("the rollback", || {
                    let read = client.read(0, 4096);
                    read.inspect(|data| assert_eq!(data, &[2; 4096])).is_err()
                });
                assert_disconnected(client);
            });
        }
        snapshots.roll_back("v", "monday");
    });
    assert_reads_monday(&mut of_snapshot);
    assert_reads_monday(&mut replaying.connect("v@ro").unwrap());

    // A device must not keep its cache across a rollback.
    let device = "v@single:0000000000000000000000000000000a";
    replaying.connect(device).unwrap().write(0, &[4; 4096]).unwrap();
    snapshots.roll_back("v", "monday");
    assert_refused(&replaying.target(), &format!("{device},resume"), ERR_POLICY, "lost its right");
}

// Bug: the front end waited for the shard of the whole name, which could have such a volume.
#[test]
fn readers_and_single_writers_need_only_the_shard_of_their_volume() {
    let shards: [&[&str]; 2] = [&["nbd-1-1"], &["nbd-1-1", "nbd-1-2"]];
    let mut cluster = start(Cluster::builder().shards(&shards).default_size("1MiB"));
    let suffixes = ["ro", "monday", "monday@ro", "single:0000000000000000000000000000000a"];
    let shard = |name: &str| shard_of(name.as_bytes(), NonZeroU32::new(2).unwrap()).0;
    let fits = |name: &String| {
        let mut exports = suffixes.iter().chain(&["tuesday"]).map(|it| format!("{name}@{it}"));
        shard(name) == 0 && exports.all(|export| shard(&export) == 1)
    };
    let name = (0..10_000).map(|number| format!("v{number}")).find(fits).unwrap();
    let (balancer, snapshots) = (Balancer::of(&toml(&cluster)), Snapshots::of(&cluster));
    let mut writer = cluster.at(0).connect(&name).unwrap();
    writer.write(0, &[1; 4096]).unwrap();
    writer.disconnect().unwrap();
    snapshots.create(&name, "monday");
    wait_until("the shard to report its names", || balancer.status(ShardId(1)).excludes_at_names);

    // The remaining node has a replica of shard 1, but no majority.
    cluster.at_mut(1).kill_9();
    for server in [balancer.target(), cluster.at(0).target()] {
        for export in suffixes.map(|suffix| format!("{name}@{suffix}")) {
            assert_eq!(server.connect(&export).unwrap().read(0, 4096).unwrap(), [1; 4096]);
        }
        assert_refused(&server, &format!("{name}@tuesday"), ERR_UNKNOWN, "has no snapshot");
    }
}
