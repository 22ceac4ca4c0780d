//! The queue of writers, with which a virtual machine moves to another host.

use nbd_model::writer::{Place, WRITERS_MAX};
use nbd_model::{
    FillKind, Rollback, encode_drop_writer, encode_queue_writer, encode_rollback_volume,
    encode_take_over,
};
use nbd_planted::{Fault, plant};

use super::fills::fill;
use super::*;
use crate::common::branches::rollback;

const C: u128 = 0xc;

impl Shard {
    /// A holds the volume with session 1. B and C wait with the sessions 2 and 3.
    fn with_queue() -> Self {
        let mut shard = Self::with_fills();
        assert_eq!(shard.migratable(1, A), SessionOpened);
        assert_eq!([shard.incoming(2, B), shard.incoming(3, C)], [SessionOpened, SessionOpened]);
        shard
    }

    fn migratable(&mut self, session: u128, writer: u128) -> Outcome {
        let command =
            encode_queue_writer(&self.claim_as(WriterMode::Migratable, session, writer), false);
        propose(&mut self.node, command)
    }

    fn incoming(&mut self, session: u128, writer: u128) -> Outcome {
        let command =
            encode_queue_writer(&self.claim_as(WriterMode::Incoming, session, writer), true);
        propose(&mut self.node, command)
    }

    fn take_over(&mut self, session: u128) -> Outcome {
        propose(&mut self.node, encode_take_over(SessionId(session), self.volume))
    }

    fn drop_writer(&mut self, session: u128) -> Outcome {
        propose(&mut self.node, encode_drop_writer(SessionId(session), self.volume))
    }

    fn disconnect(&mut self, session: u128) {
        self.close(session);
        assert_eq!(self.hold(session, false), Done);
    }

    fn force_rollback(&mut self, snapshot: VolumeId) {
        let forced = Rollback { force: true, ..rollback(self.volume, snapshot) };
        propose(&mut self.node, encode_rollback_volume(&forced).unwrap());
    }

    fn ids(&self) -> Vec<u128> {
        let (_, entries) = self.node.reader.writers(self.volume).unwrap();
        entries.iter().map(|entry| WriterId::bits(entry.writer)).collect()
    }

    fn places(&self) -> [Place; 3] {
        let info = self.node.reader.volume(self.volume).unwrap();
        [A, B, C].map(|id| info.queue.place_of(info.right, WriterId::new(id)))
    }
}

#[test]
fn a_waiting_writer_cannot_write() {
    let mut shard = Shard::with_queue();
    assert_eq!([shard.write(1), shard.write(2)], [Done, rejected(Rejection::ReadOnly)]);
    assert_eq!([shard.resume(4, B), shard.single(5, B)], [SessionReplaced, SessionReplaced]);
    assert_eq!([shard.write(1), shard.write(5)], [Done, rejected(Rejection::ReadOnly)]);
    assert_eq!(shard.ids(), [A, B, C]);
}

#[test]
fn a_take_over_ends_the_earlier_writers_and_keeps_the_later_ones() {
    let mut shard = Shard::with_queue();
    assert_eq!(shard.incoming(4, 0xd), SessionOpened);
    assert_eq!([shard.take_over(3), shard.take_over(3)], [SessionReplaced, SessionOpened]);
    for (session, writer) in [(1, A), (2, B)] {
        assert_eq!(shard.write(session), rejected(Rejection::UnknownSession));
        for attach in [Shard::resume, Shard::incoming, Shard::migratable] {
            assert_eq!(attach(&mut shard, 5, writer), rejected(Rejection::RightLost));
        }
    }
    assert_eq!([shard.write(3), shard.write(4)], [Done, rejected(Rejection::ReadOnly)]);
    assert_eq!(shard.places(), [Place::TakenOver, Place::TakenOver, Place::Followed]);
}

#[test]
fn an_incoming_writer_follows_only_those_that_permit_it() {
    assert_eq!(Shard::new().incoming(1, B), rejected(Rejection::LevelTooLow));
    let mut shard = Shard::with_fills();
    assert_eq!(shard.attach(1, 1), SessionOpened);
    assert_eq!(shard.incoming(2, B), rejected(Rejection::SharedWriters));
    shard.close(1);
    assert_eq!([shard.incoming(3, A), shard.write(3)], [SessionOpened, Done]);
    shard.disconnect(3);
    assert_eq!(shard.single(4, A), SessionOpened);
    assert_eq!(shard.incoming(5, B), rejected(Rejection::Attached));
    assert_eq!([shard.migratable(6, A), shard.incoming(7, B)], [SessionReplaced, SessionOpened]);
    shard.begin(fill(FillKind::Standby, A), A, None);
    assert_eq!(shard.take_over(7), rejected(Rejection::RightChanged));
    assert_eq!(shard.migratable(8, A), rejected(Rejection::Standby));
    assert_eq!(shard.incoming(8, B), rejected(Rejection::Standby));
}

#[test]
fn an_incoming_writer_never_ends_the_holder() {
    let mut shard = Shard::with_fills();
    assert_eq!([shard.migratable(1, A), shard.hold(1, false)], [SessionOpened, Done]);
    assert_eq!([shard.incoming(2, B), shard.hold(1, true)], [SessionOpened, Done]);
    shard.close(1);
    assert_eq!(shard.incoming(3, C), SessionOpened);
    assert_eq!([shard.resume(4, A), shard.write(4)], [SessionOpened, Done]);
}

#[test]
fn a_late_take_over_has_no_effect() {
    let mut shard = Shard::with_queue();
    let late_claim = shard.claim(5, B);
    shard.close(2);
    assert_eq!(shard.take_over(2), rejected(Rejection::UnknownSession));
    assert_eq!(shard.resume(4, B), SessionOpened);
    assert_eq!(shard.take_over(2), rejected(Rejection::RightChanged));
    assert_eq!(shard.send(&late_claim), rejected(Rejection::RightChanged));
    // A load balancer of an earlier release knows only the holder's session.
    let old = WriterClaim { resumes: true, replaces: SessionId(1), ..late_claim };
    assert_eq!([shard.send(&old), shard.write(1)], [rejected(Rejection::RightChanged), Done]);
}

#[test]
fn a_delayed_claim_brings_no_ended_writer_back() {
    let ends: [fn(&mut Shard); 4] = [
        |shard| _ = shard.drop_writer(2),
        |shard| shard.fence(1),
        |shard| shard.disconnect(2),
        |shard| {
            let snapshot = shard.snapshot("s").unwrap();
            shard.force_rollback(snapshot);
        },
    ];
    for end in ends {
        let mut shard = Shard::with_fills();
        let copies = [(1, A), (2, B), (3, C)].map(|(session, writer)| {
            let claim = shard.claim_as(WriterMode::Incoming, session, writer);
            let command = encode_queue_writer(&claim, writer != A);
            assert_eq!(propose(&mut shard.node, command.clone()), SessionOpened);
            command
        });
        end(&mut shard);
        let left = shard.ids();
        assert!(!left.contains(&B));
        for copy in copies {
            propose(&mut shard.node, copy);
            assert_eq!(shard.ids(), left);
        }
        assert_eq!(shard.incoming(4, 0xd), SessionOpened);
    }
}

#[test]
fn a_delayed_first_claim_does_not_outlast_a_rollback() {
    let mut shard = Shard::with_fills();
    let snapshot = shard.snapshot("s").unwrap();
    for session in [10, 20] {
        let (first, abandoned) = (shard.claim(session, A), shard.claim(session + 1, A));
        assert_eq!([shard.send(&first), shard.write(session)], [SessionOpened, Done]);
        shard.force_rollback(snapshot);
        for late in [first, abandoned] {
            assert_eq!(shard.send(&late), rejected(Rejection::RightChanged));
        }
        assert_eq!(shard.resume(session + 2, A), rejected(Rejection::RightLost));
    }
    // Old entries, and load balancers of an earlier release, name no session.
    let old = WriterClaim { replaces: SessionId::NONE, ..shard.claim(30, B) };
    assert_eq!(shard.send(&old), SessionOpened);
}

#[test]
fn only_the_holder_reads_under_the_lease() {
    let mut shard = Shard::with_queue();
    let leases = |it: &Shard| [1, 2, 3].map(|id| it.node.reader.is_exclusive(SessionId(id)));
    assert_eq!(leases(&shard), [true, false, false]);
    shard.take_over(2);
    assert_eq!(leases(&shard), [false, true, false]);
}

#[test]
fn a_fence_a_rollback_and_lost_writes_end_all_writers() {
    fn roll_back(shard: &mut Shard) {
        let (volume, snapshot) = (shard.volume, shard.snapshot("s").unwrap());
        let idle = Rollback { volume, snapshot, keep_as: None, force: false, key: None, now_ms: 1 };
        let refused = propose(&mut shard.node, encode_rollback_volume(&idle).unwrap());
        assert_eq!(refused, rejected(Rejection::Attached));
        shard.force_rollback(snapshot);
    }
    fn lose_writes(shard: &mut Shard) {
        for command in shard.node.reader.end_all_clients() {
            shard.node.propose(command).unwrap();
        }
    }
    let ends: [fn(&mut Shard); 3] = [|shard| shard.fence(1), roll_back, lose_writes];
    for end in ends {
        for has_holder in [true, false] {
            let mut shard = Shard::with_queue();
            if !has_holder {
                shard.disconnect(1);
            }
            end(&mut shard);
            assert_eq!((shard.places(), shard.node.reader.session_count()), ([Place::None; 3], 0));
            assert_eq!(shard.resume(4, B), rejected(Rejection::RightLost));
        }
    }
}

#[test]
fn a_standby_has_no_queue_until_its_promotion() {
    const MIRROR: u128 = 0xd;
    let mut shard = Shard::with_queue();
    let round = shard.snapshot("round").unwrap();
    let begin = |shard: &mut Shard| shard.begin(fill(FillKind::Standby, MIRROR), NO_ID, None);
    shard.disconnect(1);
    shard.disconnect(3);
    shard.close(2);
    assert_eq!(begin(&mut shard), rejected(Rejection::Attached), "B may be reconnecting");
    assert_eq!(shard.hold(2, false), Done);
    assert!(matches!(begin(&mut shard), Outcome::FillChanged(_)));
    assert_eq!(shard.resume(4, B), rejected(Rejection::RightLost));
    assert_eq!(shard.resume(5, MIRROR), SessionOpened);
    assert_eq!([shard.incoming(6, B), shard.write(5)], [rejected(Rejection::Standby), Done]);

    shard.force_rollback(round);
    assert_eq!(shard.resume(7, C), rejected(Rejection::RightLost));
    assert_eq!([shard.migratable(8, A), shard.incoming(9, B)], [SessionOpened, SessionOpened]);
    assert_eq!([shard.take_over(9), shard.write(9)], [SessionReplaced, Done]);
}

#[test]
fn a_named_fence_ends_no_other_writer() {
    let mut shard = Shard::with_queue();
    assert_eq!([shard.drop_writer(2), shard.write(1)], [Outcome::SessionClosed, Done]);
    assert_eq!(shard.drop_writer(1), Outcome::SessionClosed);
    assert_eq!(shard.write(1), rejected(Rejection::UnknownSession));
    assert_eq!(shard.places(), [Place::None, Place::None, Place::Last]);
    assert_eq!(shard.take_over(3), SessionReplaced);
    assert_eq!([shard.drop_writer(1), shard.write(3)], [rejected(Rejection::RightChanged), Done]);
}

#[test]
fn a_writer_that_disconnects_goes_only_if_another_follows() {
    let mut shard = Shard::with_queue();
    shard.disconnect(3);
    shard.disconnect(1);
    assert_eq!(shard.places(), [Place::None, Place::Last, Place::Released]);
    assert_eq!(shard.node.reader.held_rights(), [(shard.volume, SessionId(2))]);
    assert_eq!(shard.single(4, A), rejected(Rejection::Attached));
    assert_eq!(shard.attach(4, 1), rejected(Rejection::Attached));
    assert_eq!((shard.incoming(4, A), shard.ids()), (SessionOpened, vec![B, A]));
}

#[test]
fn a_full_queue_refuses_and_survives_a_restart() {
    let mut shard = Shard::with_queue();
    shard.take_over(2);
    for id in (20..).take(WRITERS_MAX - 2) {
        assert_eq!(shard.incoming(id, id), SessionOpened);
    }
    let before = shard.node.reader.volume(shard.volume);
    for checkpoint in [false, true] {
        if checkpoint {
            shard.node.checkpoint().unwrap();
        }
        shard.node = reopen(shard.node, &shard.disk);
        assert_eq!(shard.node.reader.volume(shard.volume), before);
        assert_eq!(shard.incoming(40, 40), rejected(Rejection::LimitReached));
    }
}

#[test]
fn no_order_of_commands_lets_two_hosts_write() {
    let (mut shard, mut seed, mut take_overs) = (Shard::with_queue(), 1_u128, 0);
    let mut below = |limit: u128| {
        seed = seed * 48_271 % 0x7fff_ffff;
        seed % limit
    };
    for new in 10..1500 {
        let (old, writer) = (new - 1 - below(6), below(16));
        match below(14) {
            0 => _ = shard.single(new, writer),
            1 => _ = shard.resume(new, writer),
            2 | 3 => _ = shard.migratable(new, writer),
            4..=6 => _ = shard.incoming(new, writer),
            7 | 8 => take_overs += u32::from(shard.take_over(old) == SessionReplaced),
            9 => _ = shard.hold(old, writer < 4),
            10 => _ = shard.drop_writer(old),
            11 => shard.fence(if writer < 8 { old } else { shard.right().session.0 }),
            12 => _ = propose(&mut shard.node, encode_close_session(SessionId(old), Epoch(1))),
            _ => _ = shard.attach(new, 1),
        }
        let open = shard.node.reader.sessions_after(None, SessionId::NONE, usize::MAX).0;
        let writing = open.iter().filter(|it| shard.write(it.id.0) == Done).count();
        assert!(writing <= 1, "after step {new}: {open:?}");
        // A second shared writer would be allowed.
        if open.iter().any(|it| it.access == nbd_model::Access::Shared) {
            assert_eq!(open.len(), 1, "after step {new}: {open:?}");
            shard.close(new);
        }
    }
    assert!(take_overs > 0);
}

#[test]
fn the_planted_faults_of_the_queue_are_found() {
    let tests: [fn(); 7] = [
        a_waiting_writer_cannot_write,
        a_take_over_ends_the_earlier_writers_and_keeps_the_later_ones,
        an_incoming_writer_follows_only_those_that_permit_it,
        an_incoming_writer_never_ends_the_holder,
        a_late_take_over_has_no_effect,
        only_the_holder_reads_under_the_lease,
        a_fence_a_rollback_and_lost_writes_end_all_writers,
    ];
    assert_eq!(tests.len(), Fault::OF_WRITER_QUEUE.len(), "each needs a test");
    for (test, (name, fault)) in tests.into_iter().zip(Fault::OF_WRITER_QUEUE) {
        plant(Some(*fault));
        assert!(std::panic::catch_unwind(test).is_err(), "{name} was not found");
    }
    plant(None);
}
