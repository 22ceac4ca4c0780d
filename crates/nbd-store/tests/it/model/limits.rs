//! The command that sets the limits of a volume.

use nbd_log::io::MemoryDisk;
use nbd_model::command::{encode_limit_volume, encode_limit_volume_as};
use nbd_model::{
    FormatLevel, LimitSetter, LimitsChange, Outcome, Rejection, VolumeLimits,
    encode_set_format_level,
};

use crate::common::Node;
use crate::common::snapshots::create;

#[test]
fn limits_need_their_level_and_survive_a_restart() {
    let disk = MemoryDisk::new(1);
    let mut node = Node::open(&disk).unwrap();
    let volume = node.prepare("v", 4096).unwrap();
    let limit = |id, iops, bandwidth| encode_limit_volume(id, LimitsChange { iops, bandwidth }, 7);
    let first = limit(volume, Some(50), None);
    assert_eq!(first[4], 34);
    assert!(first.ends_with(&[[50, 0, 0, 0, 0, 0, 0, 0], [255; 8]].concat()));
    let mut propose = |command| node.propose(command).unwrap().remove(0);
    for level in (2..=FormatLevel::GROWTH.get()).map(FormatLevel::reported) {
        assert_eq!(propose(first.clone()), Outcome::Rejected(Rejection::LevelTooLow));
        assert_eq!(propose(encode_set_format_level(level, &[])), Outcome::Done);
    }
    propose(first);
    propose(create(&[volume], "s", None));
    let snapshot = volume.next();
    let refused = propose(limit(snapshot, Some(60), None));
    assert_eq!(refused, Outcome::Rejected(Rejection::UnknownVolume));
    propose(limit(volume, None, Some(1 << 20)));
    node.checkpoint().unwrap();

    let mut node = Node::open(&disk.after_crash(1)).unwrap();
    let both = VolumeLimits { iops: 50, bandwidth: 1 << 20 };
    assert_eq!(node.reader.limits_of(snapshot), (volume, both));
    node.propose(limit(volume, Some(0), None)).unwrap();
    assert_eq!(node.reader.limits_of(volume), (volume, VolumeLimits { iops: 0, ..both }));
}

#[test]
fn ceilings_need_their_level_and_survive_a_restart() {
    let disk = MemoryDisk::new(1);
    let mut node = Node::open(&disk).unwrap();
    let volume = node.prepare("v", 4096).unwrap();
    let limit = |setter, iops| {
        let change = LimitsChange { iops: Some(iops), bandwidth: None };
        encode_limit_volume_as(Some(setter), volume, change, 7)
    };
    for level in (2..=FormatLevel::HEALING.get()).map(FormatLevel::reported) {
        let early = node.propose(limit(LimitSetter::Cluster, 50)).unwrap();
        assert_eq!(early, [Outcome::Rejected(Rejection::LevelTooLow)]);
        node.propose(encode_set_format_level(level, &[])).unwrap();
    }
    node.propose(limit(LimitSetter::Cluster, 50)).unwrap();
    node.checkpoint().unwrap();

    let mut node = Node::open(&disk.after_crash(1)).unwrap();
    for (wanted, result) in [(0, 50), (20, 20), (51, 20), (50, 50)] {
        node.propose(limit(LimitSetter::Project, wanted)).unwrap();
        assert_eq!(node.reader.limits_of(volume).1.iops, result);
    }
}
