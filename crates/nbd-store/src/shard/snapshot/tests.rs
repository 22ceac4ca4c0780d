use nbd_model::{Epoch, Owner};

use super::*;

const SHARD: ShardId = ShardId(3);

fn contents() -> DatabaseContents {
    let volume = VolumeId::new(SHARD, 2);
    let info = VolumeInfo::new(volume, "vol-é", 8192, "text");
    let record = ShardRecord {
        applied: LogIndex(77),
        applied_term: Term(5),
        counter: -3,
        volumes_created: 2,
        ..ShardRecord::empty()
    };
    let session = Session::new(Epoch(4), volume, Owner { node: 1, incarnation: 2 });
    DatabaseContents {
        snapshots: Vec::new(),
        redirects: Vec::new(),
        shards: vec![(SHARD, record)],
        members: vec![(SHARD, Members::default())],
        volumes: vec![info],
        sessions: vec![(SHARD, SessionId(9), session)],
    }
}

fn resealed(body: &[u8], change: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut body = body[..body.len() - 4].to_vec();
    change(&mut body);
    let crc = crc32c(&body);
    body.extend(crc.to_le_bytes());
    body.into()
}

#[test]
fn snapshots_round_trip() {
    let contents = contents();
    let snapshot = encode(&contents).unwrap();
    assert_eq!((snapshot.applied, snapshot.applied_term), (LogIndex(77), Term(5)));
    let metadata = decode(SHARD, &snapshot).unwrap();
    assert_eq!(metadata.counter, -3);
    assert_eq!(metadata.volumes.by_name("vol-é"), Some(&contents.volumes[0]));
    assert_eq!(metadata.sessions.get(SessionId(9)), Some(&contents.sessions[0].2));
    assert!(decode(ShardId(4), &snapshot).is_none(), "another shard's");
}

#[test]
fn a_version_1_snapshot_is_decoded() {
    let contents = contents();
    let snapshot = encode(&contents).unwrap();
    let of_version = |version: u8| {
        let body = resealed(&snapshot.body, |body| body[0] = version);
        decode(SHARD, &ShardSnapshot { body, ..snapshot.clone() })
    };
    assert_eq!(of_version(1).unwrap().volumes.by_name("vol-é"), Some(&contents.volumes[0]));
    assert!(of_version(0).is_none() && of_version(3).is_none());
}

#[test]
fn invalid_snapshots_are_rejected() {
    let snapshot = encode(&contents()).unwrap();
    for at in 0..snapshot.body.len() {
        let mut bad = snapshot.body.to_vec();
        bad[at] ^= 1;
        let damaged = ShardSnapshot { body: bad.into(), ..snapshot.clone() };
        assert!(decode(SHARD, &damaged).is_none(), "byte {at}");
        let body = resealed(&snapshot.body, |body| body.truncate(at));
        let is_cut = body.len() < snapshot.body.len();
        let found = decode(SHARD, &ShardSnapshot { body, ..snapshot.clone() });
        assert_eq!(found.is_none(), is_cut, "cut at {at}");
        // Arbitrary bytes with a valid checksum must not cause a panic.
        let body = resealed(&snapshot.body, |body| {
            if let Some(byte) = body.get_mut(at) {
                *byte = 0xff;
            }
        });
        _ = decode(SHARD, &ShardSnapshot { body, ..snapshot.clone() });
    }
    let older = ShardSnapshot { applied: LogIndex(76), ..snapshot.clone() };
    assert!(decode(SHARD, &older).is_none(), "the index differs from the body");
    let twice = DatabaseContents {
        volumes: [contents().volumes, contents().volumes].concat(),
        ..contents()
    };
    assert!(decode(SHARD, &encode(&twice).unwrap()).is_none());
    let mut foreign = contents();
    foreign.volumes[0].id = VolumeId::new(SHARD, 3);
    assert!(decode(SHARD, &encode(&foreign).unwrap()).is_none(), "a volume never created");
}

#[test]
fn snapshots_of_volumes_travel_and_are_validated() {
    let volume = contents().volumes[0].id;
    let valid = SnapshotInfo {
        id: VolumeId::new(SHARD, 1),
        volume,
        branch: volume,
        index: LogIndex(77),
        name: "monday".into(),
        size: 4096,
        labels: std::sync::Arc::default(),
        created_ms: 5,
        key: 0,
        fingerprint: 0,
        is_automatic: true,
        parent: None,
        is_hidden: false,
        group: None,
    };
    let received = |info: SnapshotInfo| {
        let (id, snapshots) = (info.id, vec![SnapshotRecord { info, is_released: false }]);
        let sent = encode(&DatabaseContents { snapshots, ..contents() }).unwrap();
        decode(SHARD, &sent).map(|metadata| metadata.snapshots.get(id).cloned())
    };
    assert_eq!(received(valid.clone()), Some(Some(valid.clone())));
    for invalid in [
        SnapshotInfo { id: volume, ..valid.clone() },
        SnapshotInfo { id: volume.next(), ..valid.clone() },
        SnapshotInfo { volume: valid.id, branch: valid.id, ..valid.clone() },
        SnapshotInfo { branch: valid.id, ..valid.clone() },
        SnapshotInfo { index: LogIndex(78), ..valid.clone() },
        SnapshotInfo { size: 100, ..valid.clone() },
    ] {
        assert_eq!(received(invalid.clone()), None, "{invalid:?}");
    }
}

#[test]
fn redirects_travel_and_are_validated() {
    let received = |level, rows: &[(&str, u32)]| {
        let row = |&(name, shard): &(&str, u32)| {
            let volume = VolumeId::new(ShardId(shard), 1);
            (SHARD, nbd_model::Redirect::new(name, volume))
        };
        let mut contents =
            DatabaseContents { redirects: rows.iter().map(row).collect(), ..contents() };
        contents.members[0].1.level = level;
        decode(SHARD, &encode(&contents).unwrap()).map(|metadata| metadata.redirects.len())
    };
    assert_eq!(received(FormatLevel::SNAPSHOTS, &[("a", 1), ("b", 2)]), Some(2));
    assert_eq!(received(FormatLevel::WRITERS, &[("a", 1)]), None);
    for invalid in [&[("a", 1), ("a", 2)][..], &[("a", SHARD.0)], &[("vol-é", 1)], &[("", 1)]] {
        assert_eq!(received(FormatLevel::SNAPSHOTS, invalid), None, "{invalid:?}");
    }
}
