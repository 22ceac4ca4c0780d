//! A single-replica test node that drives the store as Raft would, and a reference model of a
//! volume.

pub(crate) mod branches;
pub(crate) mod snapshots;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use nbd_log::io::{CrashStyle, Disk, MemoryDisk};
use nbd_log::log::{
    AppendError, EntryKind, EntryRecord, HardState, LogPosition, LogReader, LogWriter, Record,
    SegmentPool,
};
use nbd_model::checksum::{Crc32c, crc32c};
use nbd_model::limits::{BLOCK_BYTES, MUTATION_BYTES_MAX};
use nbd_model::{
    BlockStatus, Epoch, FormatLevel, LogIndex, MembershipChange, Outcome, Owner, ReplicaId,
    SessionId, ShardId, Term, VolumeId, encode_create_volume, encode_open_session, encode_trim,
    encode_write, encode_write_zeroes,
};
use nbd_store::{
    CheckpointError, Checkpointer, EntryContent, NodeStore, OpenError, RaftRecovered, ReadError,
    RecoveredShard, RunKind, ShardReader, ShardWriter, SpaceGauge, StoreOptions,
};
use rand::RngExt;
use rand::rngs::StdRng;

pub(crate) const SHARD: ShardId = ShardId(3);
pub(crate) const SESSION: SessionId = SessionId(0xfeed);
pub(crate) const OWNER: Owner = Owner { node: 0xabc, incarnation: 1 };
pub(crate) const BLOCK: usize = BLOCK_BYTES as usize;
pub(crate) const CHUNK: usize = 16 * BLOCK;
pub(crate) const MIB: u64 = 1 << 20;

pub(crate) fn options() -> StoreOptions {
    StoreOptions {
        cluster: "test".parse().unwrap(),
        node: "node-1".parse().unwrap(),
        shards: vec![SHARD],
        segment_bytes: MIB,
        log_bytes_max: 8 * MIB,
        log_cache_bytes: 256 << 10,
        checkpoint_log_bytes: 2 * MIB,
        meta_cache_bytes: 1 << 16,
        space_reserve_bytes: 0,
        level_max: FormatLevel::LATEST,
        decode_change,
        rng_seed: [7; 32],
    }
}

/// Decodes the tests' own format of membership entries: one byte for the kind, then the id.
pub(crate) fn decode_change(data: &[u8]) -> Option<MembershipChange> {
    let (kind, id) = data.split_first()?;
    let id = ReplicaId::new(u64::from_le_bytes(id.try_into().ok()?))?;
    match kind {
        0 => Some(MembershipChange::AddVoter(id)),
        1 => Some(MembershipChange::AddLearner(id)),
        2 => Some(MembershipChange::Remove(id)),
        _ => None,
    }
}

pub(crate) fn encode_change(change: MembershipChange) -> Bytes {
    let (kind, id) = match change {
        MembershipChange::AddVoter(id) => (0_u8, id),
        MembershipChange::AddLearner(id) => (1, id),
        MembershipChange::Remove(id) => (2, id),
    };
    [&[kind][..], &id.get().to_le_bytes()].concat().into()
}

/// A store with one shard. [`Node::prepare`] adds a volume and a session.
pub(crate) struct Node {
    pub(crate) log: LogWriter,
    pub(crate) log_reader: LogReader,
    pub(crate) segments: Arc<SegmentPool>,
    pub(crate) checkpointer: Checkpointer,
    pub(crate) writer: ShardWriter,
    pub(crate) reader: ShardReader,
    pub(crate) space: Arc<SpaceGauge>,
    pub(crate) raft: RaftRecovered,
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) last_position: LogPosition,
    /// The log positions of entries that are not applied yet.
    pub(crate) positions: BTreeMap<LogIndex, LogPosition>,
    pub(crate) lock: Box<dyn nbd_log::io::DiskLock>,
}

#[derive(Debug)]
pub(crate) enum Failure {
    Append(AppendError),
    Checkpoint(CheckpointError),
}

impl Node {
    /// Opens the node as the only voter, which commits and applies its whole log.
    pub(crate) fn open(disk: &impl CloneDisk) -> Result<Self, OpenError> {
        Self::open_with(disk, options())
    }

    pub(crate) fn open_with(
        disk: &impl CloneDisk,
        options: StoreOptions,
    ) -> Result<Self, OpenError> {
        let mut node = Self::open_follower(disk, options)?;
        node.index = node.raft.applied;
        for entry in std::mem::take(&mut node.raft.tail) {
            assert_eq!(entry.index, node.index.next());
            let applied = EntryContent::Command(&entry.data);
            node.writer.apply(entry.index, entry.term, applied, entry.position).unwrap();
            node.index = entry.index;
        }
        Ok(node)
    }

    /// Opens the node on a copy of `disk` that loses power at the `n`th sync after opening.
    pub(crate) fn open_failing_copy(disk: &MemoryDisk, n: u64) -> (MemoryDisk, Self) {
        let copy = disk.after_crash_as(CrashStyle::Kept, n);
        let node = Self::open(&copy).unwrap();
        copy.crash_at(copy.sync_points() + n);
        (copy, node)
    }

    /// Opens the node as a follower. Entries that are not known to be committed stay unapplied.
    pub(crate) fn open_follower(
        disk: &impl CloneDisk,
        options: StoreOptions,
    ) -> Result<Self, OpenError> {
        let NodeStore { log, log_reader, segments, checkpointer, mut shards, space, lock, .. } =
            NodeStore::open(disk.dyn_disk(), options)?;
        let RecoveredShard { writer, reader, raft, .. } = shards.remove(0);
        let node = Self {
            log,
            log_reader,
            segments,
            checkpointer,
            writer,
            reader,
            space,
            index: raft.kept.last().map_or(raft.applied, |last| last.index),
            positions: raft.kept.iter().map(|entry| (entry.index, entry.position)).collect(),
            term: Term(raft.hard_state.term.0 + 1),
            raft,
            last_position: LogPosition(0),
            lock,
        };
        assert_eq!(node.raft.applied, node.reader.applied());
        assert!(node.raft.hard_state.commit >= node.raft.applied);
        Ok(node)
    }

    /// Appends and applies an entry. The stored commit index lags by one entry, as in Raft.
    pub(crate) fn propose(&mut self, data: Bytes) -> Result<Vec<Outcome>, Failure> {
        let index = self.index.next();
        for _ in 0..3 {
            let hard_state = HardState { term: self.term, vote: 1, commit: self.index };
            let kind = EntryKind::Command;
            let shard = self.reader.shard();
            let entry = EntryRecord { shard, index, term: self.term, kind, data: &data };
            let records = [Record::HardState(shard, hard_state), Record::Entry(entry)];
            match self.log.append(&records) {
                Ok(positions) => {
                    self.index = index;
                    self.last_position = positions[1];
                    return Ok(self
                        .writer
                        .apply(index, self.term, EntryContent::Command(&data), positions[1])
                        .unwrap());
                }
                Err(AppendError::Full) => {
                    self.checkpointer.run().map_err(Failure::Checkpoint)?;
                }
                Err(error) => return Err(Failure::Append(error)),
            }
        }
        panic!("the log is still full after checkpoints");
    }

    /// Creates the volume if needed and opens the test session on it.
    pub(crate) fn prepare(&mut self, name: &str, size: u64) -> Result<VolumeId, Failure> {
        let outcomes = self.propose(encode_create_volume(name, size, "").unwrap())?;
        let id = match &outcomes[..] {
            [Outcome::VolumeCreated(info) | Outcome::VolumeExists(info)] => info.id,
            other => panic!("{other:?}"),
        };
        let opened = self.propose(open_session(id))?;
        assert_eq!(opened, [Outcome::SessionOpened]);
        Ok(id)
    }

    pub(crate) fn checkpoint(&mut self) -> Result<(), Failure> {
        self.checkpointer.run().map(|_| ()).map_err(Failure::Checkpoint)
    }

    pub(crate) fn read(
        &self,
        volume: VolumeId,
        offset: u64,
        len: usize,
    ) -> Result<Vec<u8>, ReadError> {
        let mut plan = self.reader.resolve(volume, offset, len as u64)?;
        let mut buf = vec![0xee; len];
        if !plan.try_read_cached(&mut buf)? {
            plan.read_blocking(&mut buf)?;
        }
        let mut data_crc = Crc32c::new();
        for (range, segment) in plan.runs() {
            match segment {
                RunKind::Zero => assert!(buf[range].iter().all(|byte| *byte == 0)),
                RunKind::Data => data_crc.update(&buf[range]),
            }
        }
        assert_eq!(plan.checksum(&buf, true), crc32c(&buf));
        assert_eq!(plan.checksum(&buf, false), data_crc.finish());
        Ok(buf)
    }
}

/// Opens the session that all changes belong to.
pub(crate) fn open_session(volume: VolumeId) -> Bytes {
    encode_open_session(SESSION, Epoch(1), volume, OWNER)
}

/// A random mutation within a volume of `size` bytes.
pub(crate) fn random_op(rng: &mut StdRng, size: usize, fill: u64) -> Op {
    let unit = [1, 512, BLOCK, BLOCK, CHUNK][rng.random_range(0..5)];
    let units = size / unit;
    let first = rng.random_range(0..units);
    let count = rng.random_range(1..=(units - first).min(if unit == CHUNK { 6 } else { 18 }));
    let (offset, len) = ((first * unit) as u64, (count * unit) as u64);
    match rng.random_range(0..10) {
        0..6 => Op::Write { offset, len, fill: fill + 1 },
        6..8 => Op::Trim { offset, len },
        _ => Op::Zero { offset, len, no_hole: rng.random() },
    }
}

/// A disk that can be shared.
pub(crate) trait CloneDisk {
    fn dyn_disk(&self) -> Arc<dyn Disk>;
}

impl CloneDisk for MemoryDisk {
    fn dyn_disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.clone())
    }
}

impl CloneDisk for Arc<nbd_log::io::FileDisk> {
    fn dyn_disk(&self) -> Arc<dyn Disk> {
        Self::clone(self)
    }
}

/// A mutation of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Op {
    Write { offset: u64, len: u64, fill: u64 },
    Trim { offset: u64, len: u64 },
    Zero { offset: u64, len: u64, no_hole: bool },
}

/// Bytes that vary with both their position and `fill`.
pub(crate) fn pattern(fill: u64, offset: u64, len: u64) -> Vec<u8> {
    (offset..offset + len)
        .map(|at| {
            let mixed = (at ^ fill << 40).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            (mixed >> 56) as u8
        })
        .collect()
}

impl Op {
    pub(crate) fn range(self) -> (u64, u64) {
        match self {
            Self::Write { offset, len, .. }
            | Self::Trim { offset, len }
            | Self::Zero { offset, len, .. } => (offset, len),
        }
    }

    pub(crate) fn encode(self, seq: u64, volume: VolumeId) -> Bytes {
        let epoch = Epoch(1);
        match self {
            Self::Write { offset, len, fill } => {
                assert!(len <= MUTATION_BYTES_MAX);
                let bytes = pattern(fill, offset, len);
                encode_write(SESSION, epoch, seq, volume, offset, &bytes)
            }
            Self::Trim { offset, len } => encode_trim(SESSION, epoch, seq, volume, offset, len),
            Self::Zero { offset, len, no_hole } => {
                encode_write_zeroes(SESSION, epoch, seq, volume, offset, len, no_hole)
            }
        }
    }
}

/// The expected content and allocation status of a volume.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Model {
    pub(crate) bytes: Vec<u8>,
    /// One for each block.
    pub(crate) status: Vec<BlockStatus>,
}

impl Model {
    pub(crate) fn new(size: usize) -> Self {
        Self { bytes: vec![0; size], status: vec![BlockStatus::HOLE; size.div_ceil(BLOCK)] }
    }

    pub(crate) fn apply(&mut self, op: Op) {
        let (offset, len) = op.range();
        let (start, end) = (offset as usize, (offset + len) as usize);
        let whole_end = if end == self.bytes.len() { end.div_ceil(BLOCK) } else { end / BLOCK };
        let whole = start.div_ceil(BLOCK)..whole_end;
        match op {
            Op::Write { fill, .. } => {
                self.bytes[start..end].copy_from_slice(&pattern(fill, offset, len));
                self.status[start / BLOCK..end.div_ceil(BLOCK)].fill(BlockStatus::DATA);
            }
            Op::Trim { .. } => {
                if !whole.is_empty() {
                    let end = (whole.end * BLOCK).min(self.bytes.len());
                    self.bytes[whole.start * BLOCK..end].fill(0);
                    self.status[whole].fill(BlockStatus::HOLE);
                }
            }
            Op::Zero { no_hole, .. } => {
                self.bytes[start..end].fill(0);
                self.status[start / BLOCK..end.div_ceil(BLOCK)].fill(BlockStatus::DATA);
                let kind = if no_hole { BlockStatus::ZERO } else { BlockStatus::HOLE };
                if !whole.is_empty() {
                    // Partial blocks at the edges remain data.
                    self.status[whole].fill(kind);
                }
            }
        }
    }

    /// Resizes the volume. A truncated range reads as zero if the volume grows again.
    pub(crate) fn resize(&mut self, size: usize) {
        let old = self.bytes.len();
        if size < old {
            let (offset, len) = (size as u64, (old - size) as u64);
            self.apply(Op::Zero { offset, len, no_hole: false });
        }
        self.bytes.resize(size, 0);
        self.status.resize(size.div_ceil(BLOCK), BlockStatus::HOLE);
    }

    /// Compares the whole volume, bytes and status.
    pub(crate) fn check(&self, node: &Node, volume: VolumeId) -> Result<(), String> {
        let found = node.read(volume, 0, self.bytes.len()).map_err(|e| format!("{e:?}"))?;
        if found != self.bytes
            && let Some(at) = found.iter().zip(&self.bytes).position(|(a, b)| a != b)
        {
            return Err(format!(
                "byte {at} (block {}) is {:#x}, not {:#x}",
                at / BLOCK,
                found[at],
                self.bytes[at]
            ));
        }
        self.check_status(node, volume, 0, self.bytes.len() as u64)
    }

    pub(crate) fn check_status(
        &self,
        node: &Node,
        volume: VolumeId,
        offset: u64,
        len: u64,
    ) -> Result<(), String> {
        let extents = node.reader.stored().block_status(volume, offset, len, usize::MAX);
        let extents = extents.map_err(|e| format!("{e:?}"))?;
        let mut at = offset;
        for pair in extents.windows(2) {
            if pair[0].status == pair[1].status {
                return Err(format!("extents are not merged: {extents:?}"));
            }
        }
        for extent in &extents {
            let blocks = at / BLOCK_BYTES..(at + extent.len).div_ceil(BLOCK_BYTES);
            for block in blocks {
                let expected = self.status[block as usize];
                if expected != extent.status {
                    return Err(format!("block {block} is {:?}, not {expected:?}", extent.status));
                }
            }
            at += extent.len;
        }
        if at != offset + len { Err(format!("extents end at {at}")) } else { Ok(()) }
    }
}
