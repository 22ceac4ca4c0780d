//! Sizes and limits on which all processes must agree. Their relations are checked at compile time.

/// Unit of checksum: every block has a CRC32C of its own. Also the alignment of direct I/O.
pub const BLOCK_BYTES: u64 = 4096;

/// Unit of allocation: one slot of the data file.
pub const CHUNK_BYTES: u64 = 64 * 1024;

/// Blocks in a chunk. Matches the width of a chunk's `u16` bitmaps.
pub const BLOCKS_PER_CHUNK: usize = 16;

/// Maximum payload of one write mutation, in bytes. Longer requests are split at chunk boundaries,
/// because a large mutation delays all later log entries.
pub const MUTATION_BYTES_MAX: u64 = 1024 * 1024;

/// Maximum number of blocks that one write touches. An unaligned write touches one extra block.
pub const FRAGMENTS_MAX: u64 = MUTATION_BYTES_MAX / BLOCK_BYTES + 1;

/// Maximum length of one read, in bytes. A read plan takes 24 bytes of memory per block.
pub const READ_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Smallest volume, in bytes.
pub const VOLUME_BYTES_MIN: u64 = BLOCK_BYTES;

/// Largest volume, in bytes: 64 TiB, 2^30 chunks.
pub const VOLUME_BYTES_MAX: u64 = 64 << 40;

/// A volume's size is a multiple of this sector size.
pub const VOLUME_SIZE_MULTIPLE: u64 = 512;

/// Longest volume name, in bytes of UTF-8 (NBD's bound for export names).
pub const VOLUME_NAME_BYTES_MAX: usize = 4096;

/// Longest description of a volume, in bytes of UTF-8 (NBD's bound for descriptions).
pub const DESCRIPTION_BYTES_MAX: usize = 4096;

/// Maximum number of labels on one volume.
pub const LABELS_MAX: usize = 64;

/// Longest name of a label, in bytes of `[A-Za-z0-9._/-]`.
pub const LABEL_NAME_BYTES_MAX: usize = 63;

/// Longest value of a label, in bytes of UTF-8.
pub const LABEL_VALUE_BYTES_MAX: usize = 255;

/// Maximum number of volumes in a shard. Each takes about 400 bytes of memory, plus its strings.
pub const VOLUMES_MAX: usize = 65_536;

/// Maximum number of redirects in a shard. Each takes about 60 bytes of memory, plus its name.
pub const REDIRECTS_MAX: usize = 65_536;

/// Longest name of a snapshot, in bytes.
pub const SNAPSHOT_NAME_BYTES_MAX: usize = 128;

/// Maximum number of volumes of which one command takes snapshots.
pub const SNAPSHOT_VOLUMES_MAX: usize = 64;

/// Maximum number of snapshots of one volume, including hidden ones. Bounds the preserved versions
/// of a chunk.
pub const SNAPSHOTS_PER_VOLUME_MAX: usize = 256;

/// Maximum number of snapshots in a shard. All of them are kept in memory.
pub const SNAPSHOTS_MAX: usize = 65_536;

/// Maximum number of branches that a read searches: the volume's own, and those of its ancestors.
pub const CHAIN_BRANCHES_MAX: usize = 16;

/// Number of rollbacks whose idempotency keys a volume remembers.
pub const ROLLBACKS_KNOWN_MAX: usize = 16;

/// Maximum number of open sessions in a shard. Each takes about 150 bytes of memory.
pub const SESSIONS_MAX: usize = 65_536;

/// Terms in a [timeline](crate::timeline). They take 7 KiB.
pub const TIMELINE_TERMS_MAX: usize = 256;

/// A term that exceeds the term of the previous entry by this much shows that the shard may have
/// lost writes. Its leader ends all sessions. Replicas skip more terms than this when their log is
/// discarded, and when they start as a restored copy. Two elections a second that never commit an
/// entry would need nine hours.
pub const TERM_JUMP_MIN: u64 = 1 << 16;

/// Maximum number of in-flight mutations in a session. A sequence number this far below the highest
/// applied one is rejected.
pub const SESSION_WINDOW: u64 = 256;

/// Longest address of a replica's node, in bytes: a host name and a port.
pub const ADDRESS_BYTES_MAX: usize = 300;

/// Maximum number of registered replicas in a shard, including future members.
pub const REPLICAS_KNOWN_MAX: usize = 64;

/// Maximum length of the text that identifies the source of a fill. Its length takes one byte.
pub const FILL_SOURCE_BYTES_MAX: usize = 255;

/// Maximum number of cordoned nodes in a shard.
pub const CORDONED_MAX: usize = 64;

/// Maximum number of removed nodes that a shard remembers. It forgets the oldest name first.
pub const BARRED_MAX: usize = 256;

/// A shard with fewer voters stops when it loses one.
pub const SAFE_VOTERS_MIN: usize = 3;

/// Chunks of the largest volume.
pub const CHUNKS_PER_VOLUME_MAX: u64 = VOLUME_BYTES_MAX / CHUNK_BYTES;

const _: () = assert!(BLOCKS_PER_CHUNK as u64 * BLOCK_BYTES == CHUNK_BYTES);
const _: () = assert!(BLOCKS_PER_CHUNK == u16::BITS as usize);
const _: () = assert!(MUTATION_BYTES_MAX.is_multiple_of(CHUNK_BYTES));
const _: () = assert!(FRAGMENTS_MAX == 257);
const _: () = assert!(VOLUME_BYTES_MAX.is_multiple_of(CHUNK_BYTES));
const _: () = assert!(SESSION_WINDOW.is_multiple_of(64));
const _: () = assert!(usize::BITS == 64, "lengths in bytes are held in usize");

/// Converts without loss, because only 64-bit targets are supported.
#[expect(clippy::cast_possible_truncation, reason = "usize has 64 bits, asserted above")]
#[must_use]
pub const fn to_usize(value: u64) -> usize {
    value as usize
}
