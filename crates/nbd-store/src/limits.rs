//! Every size and bound of the store, with the relations between them checked at compile time.

// Temporary re-exports, until all crates import these items from `nbd-model`.
pub use nbd_model::limits::*;

/// Volumes, or sessions, that a listing looks at before it lets go of the lock for a moment.
pub(crate) const LOOKED_AT_PER_LOCK: usize = 512;

/// Chunks that one digest of replicas' content stands for: 64 MiB.
pub const DIGEST_CHUNKS: u64 = 1024;

/// Chunks that one page of a manifest, of digests, or of a scrub walks over at most.
pub const PAGE_CHUNKS_MAX: usize = 16_384;

/// Payload that the checkpointer holds in memory and writes at a time, in bytes.
pub const CHECKPOINT_BATCH_BYTES: u64 = 8 * 1024 * 1024;

/// The data file grows by this many slots (64 MiB) while there is room: few extents, few calls.
pub const GROWTH_SLOTS: u64 = 1024;

/// Slots whose disk space is given back in one step (256 MiB). Until the end of the step nobody can
/// use that space, and a checkpoint has to wait.
pub const RETURNED_SLOTS_MAX: u64 = 4096;

/// Places in the data file from which space is given back in one step. Each takes the file system
/// up to 100 microseconds, so a step takes some 25 ms at most.
pub const RETURNED_RUNS_MAX: usize = 256;

/// Slots whose space one system call gives back (16 MiB). Meanwhile the file system lets nobody
/// read uncached data of the file.
pub const PUNCHED_SLOTS_MAX: u64 = 256;

/// Slots kept back from admission (4 MiB), so that a checkpoint can always rewrite chunks that were
/// overwritten in part: such a chunk needs a fresh slot before its old one is free.
pub const SPARE_SLOTS: u64 = 64;

/// Disk space kept for the metadata database, in bytes: neither admission nor the data file's
/// growth takes it. The database must never meet a full disk, for it refuses all service after a
/// failed write; and it writes each page that it changes to a new place first.
pub const META_HEADROOM_BYTES: u64 = 4 * 1024 * 1024;

/// Disk space below which no checkpoint begins, in bytes.
pub const META_HEADROOM_LEAST_BYTES: u64 = META_HEADROOM_BYTES / 4;

/// Disk space that one changed chunk may take in the database while a transaction and its
/// predecessor are both kept, in bytes: twice a leaf page, and its share of everything else.
pub const META_BYTES_PER_CHANGE: u64 = 16 * 1024;

/// Disk space that one chunk takes in the database for good, in bytes: its entry, twice because
/// pages are half empty at worst, rounded up.
pub const META_BYTES_PER_CHUNK: u64 = 512;

/// Chunks that one metadata transaction changes at most, however much room there is: it bounds the
/// memory for what changed.
pub const CHANGES_PER_TRANSACTION_MAX: usize = 65_536;

/// Cache of the metadata database, in bytes.
pub const META_DB_CACHE_BYTES: usize = 16 * 1024 * 1024;

/// Chunks that one `block_status` call looks at before it answers for the part it has seen.
pub const STATUS_CHUNKS_MAX: u64 = 65_536;

/// Slots in the data file at most: 2^36 of them are 4 PiB. A slot number past this is damage.
pub const SLOTS_MAX: u64 = 1 << 36;

const _: () = assert!(CHECKPOINT_BATCH_BYTES >= 2 * CHUNK_BYTES);
