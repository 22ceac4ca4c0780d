//! Standbys and unfinished volumes.

use std::sync::Arc;

use nbd_model::command::{BeginFill, EndFill, encode_new_filled_volume};
use nbd_model::{
    Fill, FillKind, FormatLevel, NewClone, Rollback, encode_clone_volume, encode_configure_volume,
    encode_delete_snapshot, encode_rollback_volume, encode_set_format_level,
};

use super::*;
use crate::common::snapshots;

const C: u128 = 0xc;

pub(super) fn fill(kind: FillKind, writer: u128) -> Fill {
    Fill { kind, writer: WriterId::new(writer).unwrap(), source: "s".into(), snapshot: None }
}

#[track_caller]
fn assert_changed(outcome: &Outcome) {
    assert!(matches!(outcome, Outcome::FillChanged(_)), "{outcome:?}");
}

impl Shard {
    pub(super) fn with_fills() -> Self {
        let mut shard = Self::new();
        while shard.node.reader.format_level() < FormatLevel::HEALING {
            assert_eq!(
                shard.begin(fill(FillKind::Import, A), 0, None),
                rejected(Rejection::LevelTooLow)
            );
            let next = shard.node.reader.format_level().next();
            assert_eq!(propose(&mut shard.node, encode_set_format_level(next, &[])), Done);
        }
        shard
    }

    fn fill(&self) -> Option<Fill> {
        self.node.reader.volume(self.volume).unwrap().fill.as_deref().cloned()
    }

    /// The command of a copy that has not seen any rollback.
    pub(super) fn begin(&mut self, fill: Fill, replaces: u128, keep_as: Option<&str>) -> Outcome {
        let (volume, fill, replaces) = (self.volume, Arc::new(fill), WriterId::new(replaces));
        let begin = BeginFill { volume, branch: volume, fill, replaces, keep_as, now_ms: 1 };
        propose(&mut self.node, begin.encode().unwrap())
    }

    fn end(&mut self, writer: u128, force: bool, back_to: Option<VolumeId>) -> Outcome {
        let (volume, writer) = (self.volume, WriterId::new(writer).unwrap());
        propose(&mut self.node, EndFill { volume, writer, force, back_to, now_ms: 2 }.encode())
    }

    pub(super) fn snapshot(&mut self, name: &str) -> Result<VolumeId, Outcome> {
        match propose(&mut self.node, snapshots::create(&[self.volume], name, None)) {
            Outcome::SnapshotsCreated(taken) => Ok(taken[0].id),
            other => Err(other),
        }
    }

    fn clone_it(&mut self) -> Outcome {
        let (source, labels) = (self.volume, &Labels::new());
        let (source_name, name, description) = ("v", "clone", "");
        let (key, now_ms, needs_redirect) = (None, 1, false);
        let new = NewClone {
            source,
            source_name,
            name,
            description,
            labels,
            key,
            now_ms,
            needs_redirect,
        };
        propose(&mut self.node, encode_clone_volume(&new).unwrap())
    }

    #[track_caller]
    fn assert_closed(&mut self, why: Rejection) {
        let outcomes =
            [self.attach(90, 1), self.reader(91), self.single(92, C), self.single(93, NO_ID)];
        assert_eq!(outcomes, [why; 4].map(rejected));
    }
}

#[test]
fn a_filled_volume_admits_only_its_writer_also_after_restarts() {
    for (kind, why) in
        [(FillKind::Restore, Rejection::Unfinished), (FillKind::Standby, Rejection::Standby)]
    {
        let mut shard = Shard::with_fills();
        assert_eq!(shard.reader(1), SessionOpened);
        assert_eq!(shard.begin(fill(kind, A), 0, None), rejected(Rejection::Attached));
        shard.close(1);
        assert_changed(&shard.begin(fill(kind, A), 0, None));
        shard.assert_closed(why);
        assert_eq!([shard.resume(2, A), shard.write(2)], [SessionOpened, Done]);
        shard.close(2);
        assert_eq!(shard.node.reader.held_rights(), [], "a killed copy delays no deletion");
        for checkpoint in [false, true] {
            if checkpoint {
                shard.node.checkpoint().unwrap();
            }
            shard.node = reopen(shard.node, &shard.disk);
            assert_eq!(shard.fill(), Some(fill(kind, A)));
            shard.assert_closed(why);
        }
        if kind == FillKind::Standby {
            assert_eq!(shard.end(A, true, None), rejected(why), "only a rollback promotes");
            continue;
        }
        assert_eq!(shard.resume(3, A), SessionOpened);
        assert_changed(&shard.end(A, false, None));
        assert_eq!(shard.write(3), rejected(Rejection::UnknownSession));
        assert_eq!(shard.resume(4, A), rejected(Rejection::RightLost));

        shard.node.checkpoint().unwrap();
        shard.node = reopen(shard.node, &shard.disk);
        assert_eq!(
            shard.begin(fill(kind, A), 0, None),
            rejected(Rejection::RightLost),
            "it is late"
        );
        assert_eq!(shard.attach(5, 1), SessionOpened);
        assert!(matches!(shard.end(A, false, None), Outcome::VolumeRepeated(_)));
        assert_eq!(shard.write(5), Done);
    }
}

#[test]
fn a_new_volume_is_closed_from_its_first_entry() {
    let (mut shard, labels) = (Shard::with_fills(), Labels::new());
    let command =
        encode_new_filled_volume(&new_volume("w", SIZE, &labels), &fill(FillKind::Copy, A));
    let Outcome::VolumeCreated(volume) = propose(&mut shard.node, command.unwrap()) else {
        panic!()
    };
    shard.volume = volume.id;
    shard.assert_closed(Rejection::Unfinished);
    assert_eq!(shard.resume(1, A), SessionOpened);
}

#[test]
fn one_entry_replaces_the_writer_and_only_one_rival_wins() {
    let mut shard = Shard::with_fills();
    assert_changed(&shard.begin(fill(FillKind::Restore, A), 0, Some("before")));
    let before = shard.fill().unwrap().snapshot;
    assert_changed(&shard.begin(fill(FillKind::Restore, A), 0, Some("before")));
    assert_eq!(shard.resume(1, A), SessionOpened);
    assert_changed(&shard.begin(fill(FillKind::Import, B), A, Some("half")));
    for (writer, replaces) in [(C, A), (C, 0), (A, 0)] {
        let late = shard.begin(fill(FillKind::Restore, writer), replaces, None);
        assert_eq!(late, rejected(Rejection::RightChanged));
    }
    assert_eq!(shard.write(1), rejected(Rejection::UnknownSession));
    for late in [shard.resume(2, A), shard.end(A, true, None)] {
        assert_eq!(late, rejected(Rejection::RightLost));
    }
    assert!(before.is_some() && shard.fill().unwrap().snapshot == before);
}

// Goal: a copy whose acknowledged writes a recovery may have lost cannot declare itself complete.
#[test]
fn a_fence_or_a_loss_of_writes_stops_the_copy_and_keeps_the_volume_closed() {
    for has_attached in [false, true] {
        let mut shard = Shard::with_fills();
        assert_changed(&shard.begin(fill(FillKind::Restore, A), 0, None));
        if has_attached {
            assert_eq!(shard.resume(1, A), SessionOpened);
        }
        for command in shard.node.reader.end_all_clients() {
            shard.node.propose(command).unwrap();
        }
        let again = shard.begin(fill(FillKind::Restore, A), 0, None);
        for late in [again, shard.resume(2, A), shard.end(A, false, None)] {
            assert_eq!(late, rejected(Rejection::RightLost));
        }
        assert_eq!(shard.single(3, A), rejected(Rejection::Unfinished));
        shard.assert_closed(Rejection::Unfinished);
        assert_changed(&shard.end(A, true, None));
        assert!(matches!(shard.end(A, true, None), Outcome::VolumeRepeated(_)));
        assert_eq!(shard.end(A, false, None), rejected(Rejection::RightLost));
    }
}

#[test]
fn an_unfinished_volume_gets_no_snapshot_and_keeps_its_previous_content() {
    let mut shard = Shard::with_fills();
    propose(&mut shard.node, encode_configure_volume(shard.volume, "daily:1".parse().unwrap(), 1));
    let is_scheduled =
        |shard: &Shard| !shard.node.reader.schedules_after(VolumeId(0), 9).0.is_empty();
    assert_changed(&shard.begin(fill(FillKind::Restore, A), 0, Some("before")));
    let (before, _) = shard.fill().unwrap().snapshot.unwrap();
    assert_eq!([shard.resume(1, A), shard.write(1)], [SessionOpened, Done]);
    let deletion = propose(&mut shard.node, encode_delete_snapshot(before, false));
    for refused in [deletion, shard.snapshot("half").unwrap_err(), shard.clone_it()] {
        assert_eq!(refused, rejected(Rejection::Unfinished));
    }
    assert!(!is_scheduled(&shard));
    assert_changed(&shard.end(A, false, Some(before)));
    assert_eq!(shard.node.read(shard.volume, 0, 512).unwrap(), [0; 512]);
    assert!(is_scheduled(&shard) && shard.attach(2, 1) == SessionOpened);
}

#[test]
fn a_standby_keeps_its_last_round_until_a_rollback_promotes_it() {
    let mut shard = Shard::with_fills();
    // The mirror holds the volume before that has a fill.
    assert_eq!([shard.single(1, A), shard.reader(2)], [SessionOpened, SessionOpened]);
    assert_changed(&shard.begin(fill(FillKind::Standby, A), A, None));
    assert_eq!((shard.write(1), shard.node.reader.session_count()), (Done, 1));
    assert_eq!(shard.clone_it(), rejected(Rejection::Standby));
    assert_eq!(shard.begin(fill(FillKind::Restore, B), A, None), rejected(Rejection::Standby));
    let [first, second] = ["first", "second"].map(|name| shard.snapshot(name).unwrap());
    for round in [first, second, first] {
        let fill = Fill { snapshot: Some((round, 0)), ..fill(FillKind::Standby, A) };
        assert_changed(&shard.begin(fill, A, None));
    }
    assert_changed(&shard.begin(fill(FillKind::Standby, B), A, None));
    assert_eq!(shard.fill().unwrap().snapshot, Some((second, SIZE)));
    let deletion = propose(&mut shard.node, encode_delete_snapshot(second, false));
    assert_eq!(deletion, rejected(Rejection::Standby));
    assert!(matches!(shard.clone_it(), Outcome::VolumeCreated(it) if it.parent == Some(second)));

    let other = Fill { source: "other".into(), ..fill(FillKind::Standby, C) };
    assert_changed(&shard.begin(other, B, Some("saved")));
    assert_eq!(shard.fill().unwrap().snapshot, None);
    let (volume, keep_as, key) = (shard.volume, None, None);
    let rollback = Rollback { volume, snapshot: first, keep_as, force: false, key, now_ms: 3 };
    propose(&mut shard.node, encode_rollback_volume(&rollback).unwrap());
    assert_eq!(shard.begin(fill(FillKind::Standby, A), 0, None), rejected(Rejection::RightLost));
    assert_eq!(shard.attach(3, 1), SessionOpened);
}
