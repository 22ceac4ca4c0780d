//! Sizes and limits on which all processes must agree. Their relations are checked at compile time.

/// Unit of checksum: every block has a CRC32C of its own. Also the alignment of direct I/O.
pub const BLOCK_BYTES: u64 = 4096;

/// Unit of allocation: one slot of the data file.
pub const CHUNK_BYTES: u64 = 64 * 1024;

/// Blocks in a chunk. The bitmaps of a chunk are `u16` because of it.
pub const BLOCKS_PER_CHUNK: usize = 16;

/// Longest payload of one write mutation, in bytes. A longer request of a client is split at chunk
/// boundaries; larger mutations would delay everything queued behind them in the log.
pub const MUTATION_BYTES_MAX: u64 = 1024 * 1024;

/// Most block-sized pieces that one write can touch: one more than its blocks when it starts inside
/// one.
pub const FRAGMENTS_MAX: u64 = MUTATION_BYTES_MAX / BLOCK_BYTES + 1;

/// Longest range that one read plan covers, in bytes: a plan takes 24 bytes of memory a block.
pub const READ_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Smallest volume, in bytes.
pub const VOLUME_BYTES_MIN: u64 = BLOCK_BYTES;

/// Largest volume, in bytes: 64 TiB, 2^30 chunks.
pub const VOLUME_BYTES_MAX: u64 = 64 << 40;

/// A volume's size is a multiple of this: the sector that clients count in.
pub const VOLUME_SIZE_MULTIPLE: u64 = 512;

/// Longest volume name, in bytes of UTF-8 (NBD's bound for export names).
pub const VOLUME_NAME_BYTES_MAX: usize = 4096;

/// Longest description of a volume, in bytes of UTF-8 (NBD's bound for descriptions).
pub const DESCRIPTION_BYTES_MAX: usize = 4096;

/// Labels of one volume.
pub const LABELS_MAX: usize = 64;

/// Longest name of a label, in bytes of `[A-Za-z0-9._/-]`.
pub const LABEL_NAME_BYTES_MAX: usize = 63;

/// Longest value of a label, in bytes of UTF-8.
pub const LABEL_VALUE_BYTES_MAX: usize = 255;

/// Volumes in one shard. Each costs about 400 bytes of memory besides its texts.
pub const VOLUMES_MAX: usize = 65_536;

/// Open sessions in one shard. Each costs about 150 bytes of memory.
pub const SESSIONS_MAX: usize = 65_536;

/// Mutations of one session that may be under way at a time: a sequence number this far behind the
/// newest one applied is out of the window and is refused.
pub const SESSION_WINDOW: u64 = 256;

/// Longest address of a replica's node, in bytes: a host name and a port.
pub const ADDRESS_BYTES_MAX: usize = 300;

/// Replicas known in one shard, members and those about to be.
pub const REPLICAS_KNOWN_MAX: usize = 64;

/// Nodes that can be cordoned in one shard.
pub const CORDONED_MAX: usize = 64;

/// Chunks of the largest volume.
pub const CHUNKS_PER_VOLUME_MAX: u64 = VOLUME_BYTES_MAX / CHUNK_BYTES;

const _: () = assert!(BLOCKS_PER_CHUNK as u64 * BLOCK_BYTES == CHUNK_BYTES);
const _: () = assert!(BLOCKS_PER_CHUNK == u16::BITS as usize);
const _: () = assert!(MUTATION_BYTES_MAX.is_multiple_of(CHUNK_BYTES));
const _: () = assert!(FRAGMENTS_MAX == 257);
const _: () = assert!(VOLUME_BYTES_MAX.is_multiple_of(CHUNK_BYTES));
const _: () = assert!(SESSION_WINDOW.is_multiple_of(64));
const _: () = assert!(usize::BITS == 64, "lengths in bytes are held in usize");

/// `value` as a `usize`.
#[expect(clippy::cast_possible_truncation, reason = "usize has 64 bits, asserted above")]
#[must_use]
pub const fn to_usize(value: u64) -> usize {
    value as usize
}
