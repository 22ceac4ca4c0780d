//! Readers, shared writers and single writers of one volume.

mod fills;
mod queue;

use nbd_log::io::MemoryDisk;
use nbd_model::Outcome::{Done, SessionOpened, SessionReplaced};
use nbd_model::{
    Epoch, Labels, Outcome, Owner, Rejection, SessionId, VolumeId, WriteRight, WriterClaim,
    WriterId, WriterMode, encode_close_session, encode_delete_volume, encode_end_sessions,
    encode_fence, encode_hold_right, encode_open_reader, encode_open_session, encode_open_writer,
    encode_trim, encode_write,
};

use super::{SIZE, create, new_volume, propose, rejected, reopen};
use crate::common::{Node, OWNER};

const A: u128 = 0xa;
const B: u128 = 0xb;
const NO_ID: u128 = 0;

/// A store with one volume. Sessions and writers are plain numbers.
struct Shard {
    disk: MemoryDisk,
    node: Node,
    volume: VolumeId,
    next_seq: u64,
}

impl Shard {
    fn new() -> Self {
        let disk = MemoryDisk::new(1);
        let mut node = Node::open(&disk).unwrap();
        let volume = create(&mut node, &new_volume("v", SIZE, &Labels::new())).id;
        Self { disk, node, volume, next_seq: 0 }
    }

    fn right(&self) -> WriteRight {
        self.node.reader.volume(self.volume).unwrap().right
    }

    /// The claim of a front end that has looked up the right just now.
    fn claim(&self, session: u128, writer: u128) -> WriterClaim {
        self.claim_as(WriterMode::Plain, session, writer)
    }

    fn claim_as(&self, mode: WriterMode, session: u128, writer: u128) -> WriterClaim {
        let (session, writer) = (SessionId(session), WriterId::new(writer));
        let info = self.node.reader.volume(self.volume).unwrap();
        let (volume, replaces) = (info.id, info.queue.replaced_by(info.right, writer, mode));
        let level = self.node.reader.format_level();
        let replaces = info.queue.first_claim(info.right, level).unwrap_or(replaces);
        WriterClaim { session, volume, owner: OWNER, writer, resumes: false, replaces }
    }

    fn send(&mut self, claim: &WriterClaim) -> Outcome {
        propose(&mut self.node, encode_open_writer(claim))
    }

    fn single(&mut self, session: u128, writer: u128) -> Outcome {
        self.send(&self.claim(session, writer))
    }

    fn resume(&mut self, session: u128, writer: u128) -> Outcome {
        self.send(&WriterClaim { resumes: true, ..self.claim(session, writer) })
    }

    /// Opens a shared writer with epoch 1, and resumes any session with a higher epoch.
    fn attach(&mut self, session: u128, epoch: u32) -> Outcome {
        let open = encode_open_session(SessionId(session), Epoch(epoch), self.volume, OWNER);
        propose(&mut self.node, open)
    }

    fn reader(&mut self, session: u128) -> Outcome {
        propose(&mut self.node, encode_open_reader(SessionId(session), self.volume, OWNER))
    }

    fn hold(&mut self, session: u128, is_held: bool) -> Outcome {
        propose(&mut self.node, encode_hold_right(SessionId(session), self.volume, is_held))
    }

    fn close(&mut self, session: u128) {
        let close = encode_close_session(SessionId(session), Epoch(u32::MAX));
        assert_eq!(propose(&mut self.node, close), Outcome::SessionClosed);
    }

    fn fence(&mut self, session: u128) {
        self.node.propose(encode_fence(SessionId(session), self.volume)).unwrap();
    }

    fn write(&mut self, session: u128) -> Outcome {
        self.next_seq += 1;
        let (session, seq) = (SessionId(session), self.next_seq);
        propose(&mut self.node, encode_write(session, Epoch(1), seq, self.volume, 0, &[1; 512]))
    }
}

#[test]
fn a_reader_is_always_admitted_and_never_writes() {
    let mut shard = Shard::new();
    assert_eq!([shard.reader(1), shard.single(2, A)], [SessionOpened, SessionOpened]);
    assert_eq!([shard.reader(3), shard.reader(3)], [SessionOpened, SessionOpened]);
    assert_eq!(shard.write(1), rejected(Rejection::ReadOnly));
    assert_eq!(shard.attach(3, 2), SessionOpened);
    let trim = encode_trim(SessionId(3), Epoch(2), 1, shard.volume, 0, 4096);
    assert_eq!(propose(&mut shard.node, trim), rejected(Rejection::ReadOnly));
    assert_eq!(shard.node.read(shard.volume, 0, 512).unwrap(), [0; 512]);
}

#[test]
fn single_and_shared_writers_exclude_each_other() {
    let mut shard = Shard::new();
    assert_eq!(shard.attach(1, 1), SessionOpened);
    assert_eq!(shard.single(2, A), rejected(Rejection::SharedWriters));
    assert_eq!(shard.right(), WriteRight::NONE, "a shared writer stores nothing new");
    shard.close(1);
    assert_eq!(shard.single(2, A), SessionOpened);
    for refused in [shard.attach(3, 1), shard.single(4, B), shard.single(5, NO_ID)] {
        assert_eq!(refused, rejected(Rejection::Attached));
    }
    assert_eq!(shard.write(2), Done);
}

#[test]
fn a_replaced_session_never_returns() {
    let mut shard = Shard::new();
    let (first, delayed) = (shard.claim(1, A), shard.claim(2, A));
    assert_eq!([shard.send(&first), shard.send(&first)], [SessionOpened, SessionOpened]);
    assert_eq!(shard.resume(3, A), SessionReplaced);
    assert_eq!(shard.write(1), rejected(Rejection::UnknownSession));
    assert_eq!(shard.attach(1, 2), rejected(Rejection::UnknownSession));
    for late in [shard.send(&first), shard.send(&delayed), shard.hold(1, false)] {
        assert_eq!(late, rejected(Rejection::RightChanged));
    }
    assert_eq!(shard.write(3), Done);
}

#[test]
fn only_the_right_of_a_writer_id_outlasts_the_session() {
    let mut shard = Shard::new();
    assert_eq!(shard.single(1, NO_ID), SessionOpened);
    assert_eq!(shard.single(2, NO_ID), rejected(Rejection::Attached));
    shard.close(1);
    assert_eq!(shard.single(3, A), SessionOpened);
    let restarted = Owner { incarnation: OWNER.incarnation + 1, ..OWNER };
    assert_eq!(propose(&mut shard.node, encode_end_sessions(restarted)), Outcome::SessionsEnded(1));
    assert_eq!(shard.single(4, B), rejected(Rejection::Attached));
    assert_eq!(shard.resume(5, A), SessionOpened);
}

#[test]
fn a_silent_writer_continues_until_another_one_attaches() {
    for is_shared in [false, true] {
        let mut shard = Shard::new();
        let other =
            |shard: &mut Shard| if is_shared { shard.attach(2, 1) } else { shard.single(2, B) };
        assert_eq!(shard.single(1, A), SessionOpened);
        assert_eq!([shard.hold(1, false), shard.write(1), shard.hold(1, true)], [Done, Done, Done]);
        assert_eq!(other(&mut shard), rejected(Rejection::Attached));
        assert_eq!([shard.hold(1, false), other(&mut shard)], [Done, SessionReplaced]);
        assert_eq!(shard.write(1), rejected(Rejection::UnknownSession));
        assert!(matches!(shard.hold(1, true), Outcome::Rejected(_)));
        shard.close(2);
        shard.hold(2, false);
        assert_eq!(shard.resume(3, A), rejected(Rejection::RightLost), "although it has left");
        assert_eq!(shard.single(3, A), SessionOpened, "without its cache, it may attach again");
    }
}

#[test]
fn a_new_volume_of_the_same_name_has_no_last_writer() {
    let mut shard = Shard::new();
    assert_eq!(shard.single(1, A), SessionOpened);
    propose(&mut shard.node, encode_delete_volume(shard.volume, true));
    assert_eq!(shard.node.reader.held_rights(), []);
    shard.volume = create(&mut shard.node, &new_volume("v", SIZE, &Labels::new())).id;
    assert_eq!(shard.resume(2, A), rejected(Rejection::RightLost));
}

#[test]
fn rights_survive_a_restart_from_the_log_and_from_a_checkpoint() {
    let mut shard = Shard::new();
    assert_eq!([shard.single(1, A), shard.reader(2)], [SessionOpened, SessionOpened]);
    let before = (shard.right(), shard.node.reader.sessions());
    for checkpoint in [false, true] {
        if checkpoint {
            shard.node.checkpoint().unwrap();
        }
        shard.node = reopen(shard.node, &shard.disk);
        assert_eq!((shard.right(), shard.node.reader.sessions()), before);
        assert_eq!(shard.node.reader.held_rights(), [(shard.volume, SessionId(1))]);
    }
}

#[test]
fn a_fence_ends_the_right_of_the_named_session_for_good() {
    let leaves: [fn(&mut Shard); 3] =
        [|_| {}, |shard| shard.close(3), |shard| assert_eq!(shard.hold(3, false), Done)];
    for leave in leaves {
        let mut shard = Shard::new();
        assert_eq!([shard.reader(1), shard.single(2, A)], [SessionOpened, SessionOpened]);
        assert_eq!(shard.resume(3, A), SessionReplaced);
        shard.fence(2);
        assert_eq!(shard.write(3), Done, "a late fence leaves a later session alone");
        leave(&mut shard);
        shard.fence(3);
        assert_eq!(shard.node.reader.session_count(), 1, "only the reader stays");
        assert_eq!(shard.write(3), rejected(Rejection::UnknownSession));
        assert_eq!(shard.hold(3, true), rejected(Rejection::UnknownSession));
        assert_eq!(shard.resume(4, A), rejected(Rejection::RightLost));
        assert_eq!(shard.attach(5, 1), SessionOpened);
        shard.fence(3);
        assert_eq!(shard.write(5), Done, "a shared writer has no right that could end");
    }
}
