//! The metadata of one chunk in the data file.
//!
//! A value in the table `chunks` (key: volume u64, chunk u64) has 88 bytes, little-endian. `crc` is
//! the seal described in [`super::record`]. It is in the middle of the value, so that the block
//! checksums stay aligned.
//!
//! ```text
//! 0          8                16            18         20        24                       88
//! +----------+----------------+-------------+----------+---------+------------------------+
//! | slot u64 | last index u64 | present u16 | zero u16 | crc u32 | 16 x block CRC32C u32  |
//! +----------+----------------+-------------+----------+---------+------------------------+
//! ```
//!
//! If bit `b` of `present` is set, the slot holds block `b`, and checksum `b` covers it. If bit `b`
//! of `zero` is set, the block is allocated and reads as zero. Otherwise the block is a hole. A
//! chunk that has only holes has no slot. It has no row either, unless its branch began with a
//! parent. The slot of such a *hole row* is `u64::MAX`.

use nbd_model::checksum::Crc32c;
use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES};
use nbd_model::{ChunkIndex, LogIndex, VolumeId};

use crate::limits::SLOTS_MAX;

/// The size of an encoded [`ChunkMeta`].
pub(crate) const CHUNK_META_BYTES: usize = 88;

/// The location of a chunk in the data file: byte offset / 64 KiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Slot(pub(crate) u64);

impl Slot {
    /// The slot of a hole row.
    pub(crate) const NONE: Self = Self(u64::MAX);

    /// Byte offset of `block` of this slot in the data file.
    pub(crate) const fn block_offset(self, block: usize) -> u64 {
        self.0 * CHUNK_BYTES + block as u64 * BLOCK_BYTES
    }
}

/// The slot of an allocated chunk, and the state of each of its blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkMeta {
    pub(crate) slot: Slot,
    /// The newest entry that changed the chunk.
    pub(crate) last_index: LogIndex,
    /// Bitmap of the blocks that the slot holds.
    pub(crate) present: u16,
    /// Bitmap of the blocks that are allocated zeroes.
    pub(crate) zero: u16,
    /// CRC32C of the present blocks; 0 for others.
    pub(crate) crcs: [u32; BLOCKS_PER_CHUNK],
}

/// The state of one block as of the last checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoredBlock {
    /// Never written, or trimmed.
    Hole,
    /// Allocated, reads as zero.
    Zero,
    /// Stored in the data file.
    Data {
        /// Byte offset in the data file.
        offset: u64,
        /// CRC32C of the 4096 bytes there.
        crc: u32,
    },
}

/// The key of a chunk. Chunks are ordered by volume, then by index.
pub type ChunkKey = (VolumeId, ChunkIndex);

impl ChunkMeta {
    /// A chunk of holes at `slot`.
    pub(crate) const fn new(slot: Slot) -> Self {
        Self { slot, last_index: LogIndex::ZERO, present: 0, zero: 0, crcs: [0; BLOCKS_PER_CHUNK] }
    }

    /// A hole row, which hides the chunk of a parent from entry `last_index` on.
    pub(crate) const fn hole(last_index: LogIndex) -> Self {
        Self { last_index, ..Self::new(Slot::NONE) }
    }

    /// Whether an encoded value has a slot.
    pub(super) fn has_slot(value: &[u8; CHUNK_META_BYTES]) -> bool {
        value[..8] != Slot::NONE.0.to_le_bytes()
    }

    pub(crate) const fn block(&self, block: usize) -> StoredBlock {
        let bit = 1_u16 << block;
        if self.present & bit != 0 {
            StoredBlock::Data { offset: self.slot.block_offset(block), crc: self.crcs[block] }
        } else if self.zero & bit != 0 {
            StoredBlock::Zero
        } else {
            StoredBlock::Hole
        }
    }

    /// Marks `block` as stored in the slot, with this checksum.
    pub(crate) const fn set_data(&mut self, block: usize, crc: u32) {
        self.clear(block);
        self.present |= 1 << block;
        self.crcs[block] = crc;
    }

    /// Marks `block` as allocated zeroes.
    pub(crate) const fn set_zero(&mut self, block: usize) {
        self.clear(block);
        self.zero |= 1 << block;
    }

    /// Marks `block` as a hole.
    pub(crate) const fn clear(&mut self, block: usize) {
        let keep = !(1_u16 << block);
        self.present &= keep;
        self.zero &= keep;
        self.crcs[block] = 0;
    }

    /// Whether nothing is allocated.
    pub(crate) const fn is_hole(&self) -> bool {
        self.present | self.zero == 0
    }

    pub(crate) fn encode(&self, (volume, chunk): ChunkKey) -> [u8; CHUNK_META_BYTES] {
        self.encode_under(&[volume.0, chunk.0])
    }

    /// Encodes the value for a key with these parts.
    pub(super) fn encode_under(&self, key: &[u64]) -> [u8; CHUNK_META_BYTES] {
        let mut out = [0; CHUNK_META_BYTES];
        out[..8].copy_from_slice(&self.slot.0.to_le_bytes());
        out[8..16].copy_from_slice(&self.last_index.0.to_le_bytes());
        out[16..18].copy_from_slice(&self.present.to_le_bytes());
        out[18..20].copy_from_slice(&self.zero.to_le_bytes());
        for (out, crc) in out[24..].as_chunks_mut().0.iter_mut().zip(self.crcs) {
            *out = crc.to_le_bytes();
        }
        let seal = seal_of(key, &out);
        out[20..24].copy_from_slice(&seal);
        out
    }

    /// Returns `None` if the value is damaged.
    pub(crate) fn decode(key: ChunkKey, value: &[u8; CHUNK_META_BYTES]) -> Option<Self> {
        Self::decode_under(&[key.0.0, key.1.0], value)
    }

    /// Like [`Self::decode`], for a key with these parts.
    pub(super) fn decode_under(key: &[u64], value: &[u8; CHUNK_META_BYTES]) -> Option<Self> {
        if value[20..24] != seal_of(key, value) {
            return None;
        }
        let u64_at = |at: usize| u64::from_le_bytes(value[at..at + 8].try_into().expect("8 bytes"));
        let u16_at = |at: usize| u16::from_le_bytes([value[at], value[at + 1]]);
        let meta = Self {
            slot: Slot(u64_at(0)),
            last_index: LogIndex(u64_at(8)),
            present: u16_at(16),
            zero: u16_at(18),
            crcs: std::array::from_fn(|n| u32::from_le_bytes(value[24..].as_chunks().0[n])),
        };
        let is_slot = meta.slot.0 < SLOTS_MAX || meta.slot == Slot::NONE && meta.is_hole();
        (is_slot && meta.present & meta.zero == 0).then_some(meta)
    }
}

fn seal_of(key: &[u64], value: &[u8; CHUNK_META_BYTES]) -> [u8; 4] {
    let mut crc = Crc32c::new();
    key.iter().for_each(|part| crc.update(&part.to_le_bytes()));
    crc.update(&value[..20]);
    crc.update(&value[24..]);
    crc.finish().to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: ChunkKey = (VolumeId(5), ChunkIndex(77));

    #[test]
    fn golden_bytes() {
        let mut meta = ChunkMeta::new(Slot(0x0123));
        meta.last_index = LogIndex(77);
        meta.set_data(0, 0xdead_beef);
        meta.set_zero(1);
        meta.set_data(2, 0x0102_0304);
        meta.set_data(15, u32::MAX);
        let key = (VolumeId(0x3_0000_0001), ChunkIndex(0x0011_2233_4455));
        let expected =
            crate::golden::bytes(include_str!("../../tests/golden/records.txt"), "chunk");
        assert_eq!(meta.encode(key)[..], expected);
    }

    #[test]
    fn any_flipped_bit_is_detected() {
        let mut meta = ChunkMeta::new(Slot(12));
        meta.last_index = LogIndex(99);
        meta.set_data(3, 0xdead_beef);
        meta.set_zero(4);
        let value = meta.encode(KEY);
        assert_eq!(ChunkMeta::decode(KEY, &value), Some(meta));
        assert_eq!(ChunkMeta::decode((VolumeId(5), ChunkIndex(78)), &value), None);
        for bit in 0..value.len() * 8 {
            let mut bad = value;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(ChunkMeta::decode(KEY, &bad), None, "bit {bit}");
        }
    }

    #[test]
    fn a_block_has_one_state() {
        let mut meta = ChunkMeta::new(Slot(2));
        meta.set_zero(15);
        meta.set_data(15, 7);
        let offset = 2 * CHUNK_BYTES + 15 * BLOCK_BYTES;
        assert_eq!(meta.block(15), StoredBlock::Data { offset, crc: 7 });
        meta.clear(15);
        assert_eq!(meta.block(15), StoredBlock::Hole);
        assert!(meta.is_hole());
    }
}
