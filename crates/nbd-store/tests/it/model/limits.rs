//! The command that sets the limits of a volume.

use nbd_model::command::encode_limit_volume;
use nbd_model::{
    FormatLevel, LimitsChange, Outcome, Rejection, VolumeLimits, encode_set_format_level,
};

use crate::common::CHUNK;
use crate::common::snapshots::{Step, Store};

#[test]
fn limits_need_their_level_and_survive_a_restart() {
    let mut store = Store::new(1, CHUNK);
    store.run(&[Step::Snapshot]);
    let (volume, snapshot) = (store.expected.volume, store.snapshot(0));
    let limit = |id, iops, bandwidth| encode_limit_volume(id, LimitsChange { iops, bandwidth }, 7);
    let first = limit(volume, Some(50), None);
    assert_eq!(first[4], 34);
    assert!(first.ends_with(&[[50, 0, 0, 0, 0, 0, 0, 0], [255; 8]].concat()));
    let mut propose = |command| store.node.propose(command).unwrap().remove(0);
    for level in [FormatLevel::DIRECT_WRITES, FormatLevel::GROWTH] {
        assert_eq!(propose(first.clone()), Outcome::Rejected(Rejection::LevelTooLow));
        assert_eq!(propose(encode_set_format_level(level, &[])), Outcome::Done);
    }
    propose(first);
    let refused = propose(limit(snapshot, Some(60), None));
    assert_eq!(refused, Outcome::Rejected(Rejection::UnknownVolume));
    propose(limit(volume, None, Some(1 << 20)));
    store.node.checkpoint().unwrap();

    let Store { mut node, .. } = store.restart(|disk| disk.after_crash(1));
    let both = VolumeLimits { iops: 50, bandwidth: 1 << 20 };
    assert_eq!(node.reader.limits_of(snapshot), (volume, both));
    node.propose(limit(volume, Some(0), None)).unwrap();
    assert_eq!(node.reader.limits_of(volume), (volume, VolumeLimits { iops: 0, ..both }));
}
