//! Checks that each planted fault really causes the bug that other tests must detect.

mod branches;
mod snapshots;

use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_model::{Epoch, Outcome, encode_open_session, encode_write};
use nbd_planted::{Fault, plant};

use crate::common::{self, BLOCK, CHUNK, Model, Node, OWNER, Op, SESSION};

const SIZE: usize = 40 * CHUNK;

/// Whether a power loss at some point of a checkpoint corrupts the volume.
fn breaks(fault: Option<Fault>, before: &[Op], after: &[Op]) -> bool {
    plant(fault);
    for n in 1.. {
        let disk = MemoryDisk::new(5);
        let mut node = Node::open(&disk).unwrap();
        let volume = node.prepare("v", SIZE as u64).unwrap();
        let (mut model, mut seq) = (Model::new(SIZE), 0);
        for ops in [before, after] {
            node.checkpoint().unwrap();
            for op in ops {
                seq += 1;
                node.propose(op.encode(seq, volume)).unwrap();
                model.apply(*op);
            }
        }
        disk.crash_at(disk.sync_points() + n);
        let finished = node.checkpoint().is_ok();
        if finished {
            return false;
        }
        drop(node);
        let disk = disk.after_crash_as(CrashStyle::Kept, 1);
        let Ok(node) = Node::open(&disk) else { return true };
        if model.check(&node, volume).is_err() {
            return true;
        }
    }
    unreachable!("a checkpoint ends")
}

fn whole(chunk: usize, fill: u64) -> Op {
    Op::Write { offset: (chunk * CHUNK) as u64, len: CHUNK as u64, fill }
}

#[test]
fn faults_of_checkpoints_lose_data_when_power_fails() {
    let part = Op::Write { offset: 5000, len: 1000, fill: 2 };
    let zeroes = Op::Zero { offset: 100, len: 3 * BLOCK as u64, no_hole: false };
    let split = (vec![whole(0, 1)], vec![part, zeroes]);
    // Chunk 0 moves, and chunk 1 gets its old slot.
    let moved = (vec![whole(0, 1)], vec![part, whole(1, 3)]);
    for (fault, (before, after)) in
        [(Fault::PartialBlockInPlace, &split), (Fault::SlotReusedEarly, &moved)]
    {
        assert!(!breaks(None, before, after), "data is lost even without {fault:?}");
        assert!(breaks(Some(fault), before, after), "{fault:?}");
    }
}

#[test]
fn freeing_the_log_early_loses_data() {
    let survives = |fault| {
        plant(fault);
        let disk = MemoryDisk::new(5);
        let mut node = Node::open(&disk).unwrap();
        let volume = node.prepare("v", SIZE as u64).unwrap();
        let mut model = Model::new(SIZE);
        for (seq, chunk) in (1..).zip(0..30) {
            node.propose(whole(chunk, 1).encode(seq, volume)).unwrap();
            model.apply(whole(chunk, 1));
        }
        let points = disk.sync_points();
        disk.fail_sync_at(points + 3);
        let failed = node.checkpoint().is_err();
        assert!(failed, "the data file's sync failed");
        // Any later append records the freed segments on disk.
        let data = whole(0, 1).encode(99, volume);
        node.log
            .append(&[nbd_log::log::Record::Entry(nbd_log::log::EntryRecord {
                shard: common::SHARD,
                index: node.index.next(),
                term: node.term,
                kind: nbd_log::log::EntryKind::Command,
                data: &data,
            })])
            .unwrap();
        drop(node);
        let disk = disk.after_crash_as(CrashStyle::Clean, 1);
        plant(None);
        Node::open(&disk).is_ok_and(|node| model.check(&node, volume).is_ok())
    };
    assert!(survives(None));
    assert!(!survives(Some(Fault::LogFreedBeforeSync)));
}

#[test]
fn session_faults_apply_duplicate_and_stale_writes() {
    let first_byte = |fault| {
        plant(Some(fault));
        let mut node = Node::open(&MemoryDisk::new(1)).unwrap();
        let volume = node.prepare("v", SIZE as u64).unwrap();
        let write =
            |epoch, seq, fill| encode_write(SESSION, Epoch(epoch), seq, volume, 0, &[fill; BLOCK]);
        node.propose(write(1, 1, 1)).unwrap();
        node.propose(write(1, 2, 2)).unwrap();
        let resume = encode_open_session(SESSION, Epoch(2), volume, OWNER);
        assert_eq!(node.propose(resume).unwrap(), [Outcome::SessionOpened]);
        let late = match fault {
            Fault::NoResultWindow => write(2, 1, 1),
            _ => write(1, 3, 3),
        };
        assert_eq!(node.propose(late).unwrap(), [Outcome::Done]);
        node.read(volume, 0, 1).unwrap()[0]
    };
    assert_eq!(first_byte(Fault::NoResultWindow), 1);
    assert_eq!(first_byte(Fault::EpochAtAdmissionOnly), 3);
}
