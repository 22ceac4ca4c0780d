//! Converts chunks and digests to and from gRPC messages, and validates incoming messages. The
//! store verifies the checksums again before it accepts data.

use std::ops::Range;

use nbd_model::checksum::crc32c;
use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use nbd_model::{ChunkIndex, LogIndex, VolumeId};
use nbd_rpc::error::CallRefusal;
use nbd_rpc::v1;
use nbd_store::limits::DIGEST_CHUNKS;
use nbd_store::{
    ChunkDigest, ChunkImage, ChunkKey, ChunkRun, ChunkVersion, RangeDigest, SnapshotDigests,
};

pub(crate) const fn key_to_wire(key: ChunkKey) -> v1::ChunkKey {
    v1::ChunkKey { volume: key.0.0, chunk: key.1.0 }
}

pub(crate) const fn key_from_wire(key: v1::ChunkKey) -> ChunkKey {
    (VolumeId(key.volume), ChunkIndex(key.chunk))
}

pub(crate) fn stamp_to_wire(stamp: &ChunkVersion) -> v1::ChunkStamp {
    v1::ChunkStamp {
        volume: stamp.volume.0,
        chunk: stamp.chunk.0,
        last_index: stamp.last_index.0,
        bytes: u32::try_from(stamp.bytes).unwrap_or(u32::MAX),
    }
}

pub(crate) fn stamp_from_wire(stamp: v1::ChunkStamp) -> ChunkVersion {
    ChunkVersion {
        volume: VolumeId(stamp.volume),
        chunk: ChunkIndex(stamp.chunk),
        last_index: LogIndex(stamp.last_index),
        bytes: u64::from(stamp.bytes),
    }
}

pub(crate) const fn run_to_wire(run: &ChunkRun) -> v1::ChunkRun {
    v1::ChunkRun { volume: run.volume.0, start: run.start.0, end: run.end.0 }
}

pub(crate) const fn run_from_wire(run: v1::ChunkRun) -> Result<ChunkRun, CallRefusal> {
    if run.start >= run.end {
        return Err(CallRefusal::Malformed("a run of chunks is empty"));
    }
    let (start, end) = (ChunkIndex(run.start), ChunkIndex(run.end));
    Ok(ChunkRun { volume: VolumeId(run.volume), start, end })
}

pub(crate) fn image_to_wire(image: ChunkImage) -> v1::ChunkImage {
    let present = |at: &usize| image.present & (1 << at) != 0;
    v1::ChunkImage {
        volume: image.volume.0,
        chunk: image.chunk.0,
        last_index: image.last_index.0,
        present: u32::from(image.present),
        zero: u32::from(image.zero),
        damaged: u32::from(image.damaged),
        crcs: (0..BLOCKS_PER_CHUNK).filter(present).map(|at| image.crcs[at]).collect(),
        data: image.data,
        until: 0,
    }
}

/// Parses a chunk image and verifies its checksums.
pub(crate) fn image_from_wire(image: v1::ChunkImage) -> Result<ChunkImage, CallRefusal> {
    let bits = |bits: u32| {
        u16::try_from(bits).map_err(|_| CallRefusal::Malformed("a chunk has 16 blocks"))
    };
    let (present, zero) = (bits(image.present)?, bits(image.zero)?);
    if image.crcs.len() != present.count_ones() as usize {
        return Err(CallRefusal::Malformed("a chunk needs one checksum for each block with data"));
    }
    let mut crcs = [0; BLOCKS_PER_CHUNK];
    let positions = (0..BLOCKS_PER_CHUNK).filter(|at| present & (1 << at) != 0);
    for (at, crc) in positions.zip(image.crcs) {
        crcs[at] = crc;
    }
    let image = ChunkImage {
        volume: VolumeId(image.volume),
        chunk: ChunkIndex(image.chunk),
        last_index: LogIndex(image.last_index),
        present,
        zero,
        damaged: bits(image.damaged)?,
        crcs,
        data: image.data,
    };
    if !image.is_consistent() && !image.is_hole() {
        return Err(CallRefusal::Content("a chunk"));
    }
    Ok(image)
}

pub(crate) const fn range_to_wire(range: &RangeDigest) -> v1::RangeDigest {
    v1::RangeDigest {
        volume: range.volume.0,
        first: range.first.0,
        digest: range.digest,
        newest: range.newest.0,
    }
}

pub(crate) const fn range_from_wire(range: v1::RangeDigest) -> RangeDigest {
    RangeDigest {
        volume: VolumeId(range.volume),
        first: ChunkIndex(range.first),
        digest: range.digest,
        newest: LogIndex(range.newest),
    }
}

pub(crate) const fn digest_to_wire(digest: &ChunkDigest) -> v1::ChunkDigest {
    let ChunkDigest { chunk, last_index, digest } = *digest;
    v1::ChunkDigest { chunk: chunk.0, last_index: last_index.0, digest }
}

pub(crate) const fn digest_from_wire(digest: v1::ChunkDigest) -> ChunkDigest {
    let (chunk, last_index) = (ChunkIndex(digest.chunk), LogIndex(digest.last_index));
    ChunkDigest { chunk, last_index, digest: digest.digest }
}

/// Parses the digests of snapshots in a reply. `upto` is the newest index that was asked for.
pub(crate) fn snapshot_digests_from_wire(
    indexes: Vec<u64>,
    chunks: Vec<v1::ChunkDigest>,
    upto: LogIndex,
) -> Result<SnapshotDigests, CallRefusal> {
    if !indexes.is_sorted_by(|older, newer| older < newer) || indexes.last() > Some(&upto.0) {
        return Err(CallRefusal::Malformed("the snapshot indexes are out of order or too new"));
    }
    let indexes = indexes.into_iter().map(LogIndex).collect();
    Ok(SnapshotDigests { indexes, chunks: chunks.into_iter().map(digest_from_wire).collect() })
}

/// Validates the chunk range of a digest request.
pub(crate) fn digest_range(start: u64, end: u64) -> Result<Range<ChunkIndex>, CallRefusal> {
    if start > end || end - start > DIGEST_CHUNKS {
        return Err(CallRefusal::Malformed("a digest request may cover at most 1024 chunks"));
    }
    Ok(ChunkIndex(start)..ChunkIndex(end))
}

/// Whether `bytes` is one whole block with the checksum `crc`.
pub(crate) fn is_block(bytes: &[u8], crc: u32) -> bool {
    bytes.len() as u64 == BLOCK_BYTES && crc32c(bytes) == crc
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn image() -> ChunkImage {
        let data: Vec<u8> = (0..2 * 4096_u32).map(|n| n.to_le_bytes()[0]).collect();
        let mut crcs = [0; BLOCKS_PER_CHUNK];
        (crcs[1], crcs[15]) = (crc32c(&data[..4096]), crc32c(&data[4096..]));
        ChunkImage {
            volume: VolumeId(7),
            chunk: ChunkIndex(9),
            last_index: LogIndex(11),
            present: 1 << 1 | 1 << 15,
            zero: 1 << 3,
            damaged: 0,
            crcs,
            data: Bytes::from(data),
        }
    }

    #[test]
    fn an_image_round_trips() {
        let wire = image_to_wire(image());
        assert_eq!(wire.crcs.len(), 2);
        assert_eq!(image_from_wire(wire).unwrap(), image());
    }

    #[test]
    fn snapshot_indexes_must_ascend_up_to_the_requested_one() {
        let parse =
            |indexes: &[u64]| snapshot_digests_from_wire(indexes.into(), vec![], LogIndex(9));
        assert!(parse(&[]).is_ok() && parse(&[3, 9]).is_ok());
        assert!(parse(&[3, 3]).is_err() && parse(&[4, 3]).is_err() && parse(&[10]).is_err());
    }

    #[test]
    fn an_inconsistent_image_is_rejected() {
        let broken = |change: fn(&mut v1::ChunkImage)| {
            let mut wire = image_to_wire(image());
            change(&mut wire);
            image_from_wire(wire).unwrap_err()
        };
        assert_eq!(broken(|wire| wire.crcs[1] ^= 1), CallRefusal::Content("a chunk"));
        assert_eq!(
            broken(|wire| wire.data = wire.data.slice(1..)),
            CallRefusal::Content("a chunk")
        );
        assert_eq!(broken(|wire| wire.zero |= 2), CallRefusal::Content("a chunk"));
        assert_eq!(broken(|wire| wire.damaged = 2), CallRefusal::Content("a chunk"));
        assert_eq!(broken(|wire| wire.damaged = 1), CallRefusal::Content("a chunk"));
        assert!(matches!(broken(|wire| wire.present |= 4), CallRefusal::Malformed(_)));
        assert!(matches!(broken(|wire| wire.zero = 1 << 16), CallRefusal::Malformed(_)));
    }
}
