//! Uncommitted entries survive every crash, after any mix of rewriting, copying, superseding and
//! freeing.

use bytes::Bytes;
use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_log::log::{AppendError, EntryKind, EntryRecord, HardState, LogPosition, Record};
use nbd_model::{LogIndex, Term, VolumeId, encode_create_volume};
use nbd_store::EntryContent;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::{self, Node, Op, SHARD};

const VOLUME: VolumeId = VolumeId(((SHARD.0 as u64) << 32) | 1);

/// A replica's log as Raft sees it.
struct Replica {
    disk: MemoryDisk,
    node: Node,
    /// Entry `n` is at `n - 1`.
    entries: Vec<(Term, Bytes)>,
    term: Term,
    /// The commit index, which is also stored on disk.
    committed: u64,
    /// End of the newest data written.
    written: LogPosition,
    seq: u64,
    rng: StdRng,
}

impl Replica {
    fn new(seed: u64) -> Self {
        let disk = MemoryDisk::new(seed);
        let node = Node::open_follower(&disk, common::options()).unwrap();
        let rng = StdRng::seed_from_u64(seed);
        let (entries, written) = (Vec::new(), LogPosition(0));
        let mut this =
            Self { disk, node, entries, term: Term(1), committed: 0, written, seq: 0, rng };
        let create = encode_create_volume("v", 1 << 20, "").unwrap();
        this.append([create, common::open_session(VOLUME)].into());
        this.apply(2);
        this
    }

    /// Writes entries starting at index `first`. Returns `false` if the log is full.
    fn write(&mut self, first: u64, entries: &[(Term, Bytes)]) -> bool {
        let record = |(index, (term, data))| {
            let (index, kind) = (LogIndex(index), EntryKind::Command);
            Record::Entry(EntryRecord { shard: SHARD, index, term, kind, data })
        };
        let with_terms = entries.iter().map(|(term, data)| (*term, data));
        let records: Vec<_> = (first..).zip(with_terms).map(record).collect();
        let positions = match self.node.log.append(&records) {
            Ok(positions) => positions,
            Err(AppendError::Full) => return false,
            Err(error) => panic!("{error}"),
        };
        for ((index, position), (_, data)) in (first..).zip(positions).zip(entries) {
            self.node.positions.insert(LogIndex(index), position);
            self.written = self.written.max(position.plus(data.len() as u64));
        }
        true
    }

    fn append(&mut self, data: Vec<Bytes>) {
        let new: Vec<_> = data.into_iter().map(|data| (self.term, data)).collect();
        if self.write(self.entries.len() as u64 + 1, &new) {
            self.entries.extend(new);
        }
    }

    fn change(&mut self) -> Bytes {
        self.seq += 1;
        let len = *[512, 100_000, 400_000].get(self.rng.random_range(0..3)).unwrap();
        Op::Write { offset: 0, len, fill: self.seq }.encode(self.seq, VOLUME)
    }

    /// Commits and applies entries up to `through`, unless the log is full.
    fn apply(&mut self, through: u64) {
        let hard_state = HardState { term: self.term, vote: 1, commit: LogIndex(through) };
        if self.node.log.append(&[Record::HardState(SHARD, hard_state)]).is_err() {
            return;
        }
        for index in self.committed + 1..=through {
            let (term, data) = &self.entries[index as usize - 1];
            let (index, position) = (LogIndex(index), self.node.positions[&LogIndex(index)]);
            self.node.writer.apply(index, *term, EntryContent::Command(data), position).unwrap();
        }
        self.committed = through;
    }

    /// Copies the unapplied entries to the end of the log. With `is_cut_short`, copies only a
    /// prefix.
    fn copy(&mut self, is_cut_short: bool) {
        let tail = self.entries[self.committed as usize..].to_vec();
        let count = if is_cut_short { self.rng.random_range(0..=tail.len()) } else { tail.len() };
        if !self.write(self.committed + 1, &tail[..count]) || is_cut_short {
            return;
        }
        let positions = &self.node.positions;
        let above = positions.range(LogIndex(self.committed + 1)..).map(|(_, position)| *position);
        let from = above.min().unwrap_or(self.written);
        self.node.segments.set_tail_start(SHARD, LogIndex(self.committed), from);
    }

    fn restart(self, step: usize) -> Self {
        let Self { disk, node, entries, term, committed, seq, rng, .. } = self;
        drop(node);
        let disk = disk.after_crash_as(CrashStyle::Clean, 0);
        let node = Node::open_follower(&disk, common::options())
            .unwrap_or_else(|error| panic!("step {step}: {error}"));
        assert_eq!(node.reader.applied(), LogIndex(committed), "step {step}");
        let found: Vec<_> =
            node.raft.tail.iter().map(|entry| (entry.index.0, entry.term, &entry.data)).collect();
        let expected = (committed + 1..).zip(&entries[committed as usize..]);
        let expected: Vec<_> = expected.map(|(index, (term, data))| (index, *term, data)).collect();
        assert!(found == expected, "step {step}: {} entries, not {}", found.len(), expected.len());
        let ends = node.raft.kept.iter().map(|entry| entry.position.plus(entry.len as u64));
        let written = ends.max().unwrap_or(LogPosition(0));
        Self { disk, node, entries, term, committed, written, seq, rng }
    }

    fn step(mut self, step: usize) -> Self {
        let last = self.entries.len() as u64;
        match self.rng.random_range(0..16) {
            0..6 => {
                let data = (0..self.rng.random_range(1..4)).map(|_| self.change()).collect();
                self.append(data);
            }
            6..9 if last > self.committed => {
                let through = self.rng.random_range(self.committed + 1..=last);
                self.apply(through);
            }
            // A new leader overwrites part of the tail.
            9 if last > self.committed => {
                self.term = Term(self.term.0 + 1);
                let first = self.rng.random_range(self.committed + 1..=last);
                let new = (self.term, self.change());
                if self.write(first, std::slice::from_ref(&new)) {
                    self.entries.truncate(first as usize - 1);
                    self.entries.push(new);
                    self.node.positions.split_off(&LogIndex(first + 1));
                }
            }
            10..12 => self.node.checkpoint().unwrap(),
            12 => self.copy(false),
            13 => {
                self.copy(true);
                return self.restart(step);
            }
            _ => return self.restart(step),
        }
        self
    }
}

#[test]
fn uncommitted_entries_survive_every_crash() {
    for seed in 0..40 {
        (0..80).fold(Replica::new(seed), Replica::step);
    }
}
