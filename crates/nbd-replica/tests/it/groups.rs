//! The calls that take snapshots of several shards at one instant.

use std::collections::BTreeSet;

use nbd_log::io::MemoryDisk;
use nbd_model::cut::{Call, Cut, CutId, CutOrder, CutStep, HOLDS, TakeCut};
use nbd_model::{FormatLevel, Labels, ShardId, VolumeId};
use nbd_rpc::cut::call_to_wire;
use nbd_rpc::{conflict_of, v1};
use nbd_testkit::wait_until;
use tokio::task::JoinSet;
use tonic::{Code, Response, Status};

use crate::nodes::{Nodes, cluster};

/// Starts two shards, and returns a volume of each.
fn start(count: u32) -> (Nodes, [v1::GroupVolume; 2]) {
    let disks = Vec::from_iter((1..=count).map(|seed| MemoryDisk::new(seed.into())));
    let nodes = Nodes::start(&cluster(count, 2), &disks, &[]);
    let volumes = [0, 1].map(|shard| {
        let reader = nodes.readers().into_iter().find(|it| it.shard().0 == shard).unwrap();
        wait_until("the format level", || reader.format_level() >= FormatLevel::HEALING);
        nodes.connect(shard).write(0, b"old").unwrap();
        wait_until("the volume", || reader.volume_count() == 1);
        v1::GroupVolume { volume: reader.volumes()[0].id.0, shard }
    });
    (nodes, volumes)
}

fn target(shard: u32) -> Option<v1::ShardTarget> {
    Some(v1::ShardTarget { cluster: "test".to_owned(), shard, ..Default::default() })
}

fn request(volumes: &[v1::GroupVolume], name: &str, key: &str) -> v1::CreateSnapshotGroupRequest {
    let (volumes, name, key) = (volumes.to_vec(), name.to_owned(), key.to_owned());
    v1::CreateSnapshotGroupRequest { target: target(0), volumes, name, key, ..Default::default() }
}

fn create(
    nodes: &Nodes,
    request: v1::CreateSnapshotGroupRequest,
) -> Result<v1::CreateSnapshotGroupReply, Status> {
    nodes.control(async |mut it| it.create_snapshot_group(request).await.map(Response::into_inner))
}

/// The names of the snapshots of `group` in both shards.
fn listed(nodes: &Nodes, group: u64) -> Vec<String> {
    let list = |shard| {
        let (target, group) = (target(shard), Some(group));
        let request = v1::ListSnapshotsRequest { target, group, limit: 99, ..Default::default() };
        nodes.control(async |mut it| it.list_snapshots(request).await).unwrap().into_inner()
    };
    (0..2).flat_map(|shard| list(shard).snapshots).map(|snapshot| snapshot.name).collect()
}

#[test]
fn any_leader_takes_a_group_and_a_retry_finds_it() {
    let (nodes, volumes) = start(3);
    let taken = create(&nodes, request(&volumes, "monday", "key")).unwrap();
    let members = taken.snapshots.iter().map(|it| (it.volume, it.group, it.group_size));
    assert_eq!(Vec::from_iter(members), volumes.map(|it| (it.volume, taken.group, 2)));
    let mut retry = request(&[volumes[1], volumes[0]], "monday", "key");
    retry.target = target(1);
    let again = create(&nodes, retry).unwrap();
    assert_eq!((taken.repeated, again.repeated, again.attempts), (false, true, 0));
    assert_eq!(again.snapshots, taken.snapshots);
    for shard in 0..2 {
        nodes.connect(shard).write(0, b"new").unwrap();
        assert_eq!(nodes.connect_as(shard, "@monday").read(0, 3).unwrap(), b"old");
    }
    nodes.stop();
}

#[test]
fn concurrent_requests_take_turns_and_those_with_one_key_share_a_group() {
    let (nodes, volumes) = start(1);
    let replies = nodes.control(async |client| {
        let calls = ["a", "a", "b", "b", "c", "c"].map(|name| {
            let mut client = client.clone();
            async move { client.create_snapshot_group(request(&volumes, name, name)).await }
        });
        JoinSet::from_iter(calls).join_all().await
    });
    let replies = Vec::from_iter(replies.into_iter().map(|it| it.unwrap().into_inner()));
    assert!(replies.iter().all(|it| it.attempts == u32::from(!it.repeated)), "{replies:?}");
    assert_eq!(BTreeSet::from_iter(replies.iter().map(|it| it.group)).len(), 3);
    assert_eq!((listed(&nodes, 0).len(), listed(&nodes, replies[0].group).len()), (6, 2));
    nodes.stop();
}

#[test]
fn a_refused_group_changes_nothing() {
    let (nodes, [first, second]) = start(1);
    create(&nodes, request(&[second], "taken", "used")).unwrap();
    let unknown = v1::GroupVolume { volume: second.volume + 99, ..second };
    let silent = v1::GroupVolume { shard: 7, ..second };
    for (request, code, text) in [
        (request(&[], "s", ""), Code::InvalidArgument, "1 to 64"),
        (request(&[first; 65], "s", ""), Code::InvalidArgument, "1 to 64"),
        (request(&[first, second, first], "s", ""), Code::InvalidArgument, "twice"),
        (request(&[first, unknown], "s", ""), Code::NotFound, "does not exist"),
        (request(&[first, second], "taken", ""), Code::FailedPrecondition, "volume \"volume-"),
        (request(&[first, second], "s", "used"), Code::FailedPrecondition, "the key was used"),
        (request(&[first, silent], "s", ""), Code::Unavailable, "shard 7 does not answer"),
    ] {
        let status = create(&nodes, request).unwrap_err();
        assert!(status.code() == code && status.message().contains(text), "{status:?}");
        assert_eq!(conflict_of(&status).is_some(), code == Code::FailedPrecondition);
        assert!(nodes.readers().iter().all(|it| it.pending_snapshots().is_empty()));
    }
    assert_eq!(listed(&nodes, 0), ["taken"]);
    nodes.stop();
}

#[test]
fn the_leaders_settle_the_cuts_of_a_stopped_coordinator() {
    let (nodes, volumes) = start(1);
    let send = |shard, call| {
        let request = v1::StepCutRequest { target: target(shard), ..call_to_wire(&call).unwrap() };
        let reply = nodes.control(async |mut it| it.step_cut(request).await);
        VolumeId(reply.unwrap().get_ref().snapshots[0].id)
    };
    let steps = [(0, CutStep::Check), (1, CutStep::Check), (0, CutStep::Confirm)];
    for (number, name, steps) in
        [(1, "decided", &steps[..]), (2, "checked", &steps[..2]), (3, "taken", &[])]
    {
        let (id, first) = (CutId::new(number).unwrap(), VolumeId(volumes[0].volume));
        let cut = Cut { id, size: 2, first, first_shard: ShardId(0) };
        let taken = volumes.map(|v1::GroupVolume { volume, shard }| {
            let (volumes, name, labels) = (vec![VolumeId(volume)], name.to_owned(), Labels::new());
            let take = TakeCut { cut, volumes, name, labels, key: 0, fingerprint: 0, now_ms: 1 };
            (VolumeId(volume), send(shard, Call::Take(take, HOLDS[0])))
        });
        for &(shard, step) in steps {
            let snapshots = vec![taken[shard as usize]];
            send(shard, Call::Step(CutOrder { step, cut: id, snapshots }));
        }
    }
    assert_eq!(listed(&nodes, 0), ["decided"]);
    let reserved = create(&nodes, request(&volumes, "checked", "")).unwrap_err();
    assert!(reserved.message().contains("free in about 10 s"), "{reserved:?}");
    let is_settled = || nodes.readers().iter().all(|it| it.pending_snapshots().is_empty());
    wait_until("no pending snapshots", is_settled);
    assert_eq!(listed(&nodes, 0), ["decided", "decided"]);
    create(&nodes, request(&volumes, "checked", "")).unwrap();
    nodes.stop();
}

#[test]
fn a_rollback_avoids_the_name_of_a_pending_snapshot() {
    let (nodes, [own, other]) = start(1);
    create(&nodes, request(&[own], "old", "")).unwrap();
    // Shard 7 never answers, so the snapshot stays pending.
    let (id, first) = (CutId::new(1).unwrap(), VolumeId(other.volume));
    let cut = Cut { id, size: 2, first, first_shard: ShardId(7) };
    let (volumes, name, labels) = (vec![VolumeId(own.volume)], "saved".to_owned(), Labels::new());
    let take = TakeCut { cut, volumes, name, labels, key: 0, fingerprint: 0, now_ms: 1 };
    let call = call_to_wire(&Call::Take(take, HOLDS[0])).unwrap();
    let call = v1::StepCutRequest { target: target(0), ..call };
    nodes.control(async |mut it| it.step_cut(call).await).unwrap();
    for (force, saved_as) in [(true, "saved-2"), (false, "saved-3")] {
        let rollback = v1::RollbackVolumeRequest {
            target: target(0),
            volume: own.volume,
            snapshot: "old".to_owned(),
            keep_as: "saved".to_owned(),
            force,
            ..Default::default()
        };
        let reply = nodes.control(async |mut it| it.rollback_volume(rollback).await);
        assert_eq!(reply.unwrap().get_ref().saved_as, saved_as);
    }
    nodes.stop();
}
