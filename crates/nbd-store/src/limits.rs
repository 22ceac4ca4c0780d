//! Sizes and limits of the storage engine. [`nbd_model::limits`] has the limits of the format.

use std::time::Duration;

use nbd_model::limits::CHUNK_BYTES;

/// Volumes that a listing scans before it briefly releases the lock.
pub(crate) const SCANNED_PER_LOCK: usize = 512;

/// Chunks that one range digest covers (64 MiB).
pub const DIGEST_CHUNKS: u64 = 1024;

/// Maximum number of chunks scanned for one page of a manifest, of digests, or of a scrub.
pub const PAGE_CHUNKS_MAX: usize = 16_384;

/// Payload that the checkpointer holds in memory and writes at a time, in bytes.
pub const CHECKPOINT_BATCH_BYTES: u64 = 8 * 1024 * 1024;

/// The batch of a checkpoint that keeps to its plan. A log flush waits for at most one batch.
pub const GENTLE_BATCH_BYTES: u64 = 256 * 1024;

/// The batch of a paced checkpoint that has fallen behind. It is large enough to pay for the
/// threads that write it.
pub const BRISK_BATCH_BYTES: u64 = 1024 * 1024;

/// Longest time over which a checkpoint is spread, however slowly the log grows.
pub const PACED_TIME_MAX: Duration = Duration::from_secs(15);

/// Age of unflushed data that triggers a checkpoint. Limits the replay after a lightly loaded node
/// crashes.
pub const DIRTY_AGE_MAX: Duration = Duration::from_secs(30);

/// The amount of log for which [`PACED_TIME_MAX`] and [`DIRTY_AGE_MAX`] hold. With more log, both
/// times grow in proportion, so that a longer log does not raise a checkpoint's load on the disk.
pub const TIMED_LOG_BYTES: u64 = 256 * 1024 * 1024;

/// Size of the ranges in which a checkpoint reads the log ahead.
pub const READ_AHEAD_BYTES: u64 = 256 * 1024;

/// The newest part of the log, which is not read ahead. It leaves room for the kernel's own
/// read-ahead, and the log's cache in memory usually has its blocks.
pub const READ_AHEAD_GAP_BYTES: u64 = 16 * 1024 * 1024;

/// Scattered blocks from which on it is cheaper to read their whole range of the log.
pub const READ_AHEAD_BLOCKS_MIN: u32 = 6;

/// A checkpoint with fewer such ranges (16 MiB) does not read ahead. The log's cache in memory
/// usually has its blocks.
pub const READ_AHEAD_RANGES_MIN: usize = 64;

/// Maximum number of ranges that a checkpoint reads ahead (2 GiB). More would often leave the page
/// cache before their use.
pub const READ_AHEAD_RANGES_MAX: usize = 8192;

/// Slots by which the data file grows (64 MiB) if space allows. Large steps need few extents and
/// few system calls.
pub const GROWTH_SLOTS: u64 = 1024;

/// Slots in the log's reserve for each slot that the log has asked for since the last refill. The
/// reserve must last while a sync delays the next refill. It is at most a quarter of the log.
pub const RESERVE_PER_DEMAND: u64 = 8;

/// The log gives its slots back if less than this share of the file system, plus the log's size, is
/// usable. Must exceed the 5 % below which a leader deletes automatic snapshots.
pub const RECALL_FREE_PERCENT: u64 = 6;

/// Replicas that may share a disk and have the same pending changes. The log gets no slots from
/// the space that these changes may need.
pub const REPLICAS_PER_DISK: u64 = 5;

/// Nodes on one file system whose logs all fit when they reserve their growth at the same time. A
/// log reserves nothing while more space is free, so that an idle node stays small.
pub const LOGS_PER_DISK: u64 = 8;

/// Maximum number of slots whose space is returned in one step (256 MiB). During the step, the
/// space is unusable and checkpoints wait.
pub const RETURNED_SLOTS_MAX: u64 = 4096;

/// Maximum number of slot runs whose space is returned in one step. Each run takes up to 100
/// microseconds, so a step takes at most about 25 ms. See also [`SLOTS_PER_STEP_SCALE`].
pub const RETURNED_RUNS_MAX: usize = 256;

/// Each commit of the metadata database stores the state of its allocator, which has about 0.5 MiB
/// for each TiB of data. Small steps in the background therefore grow with each this many slots.
pub const SLOTS_PER_STEP_SCALE: u64 = 1 << 24;

/// The most by which these steps grow. A resync then holds two batches of 32 MiB.
pub const STEP_SCALE_MAX: u64 = 8;

/// Maximum number of slots that one system call punches (16 MiB). The file system blocks uncached
/// reads of the data file during the call.
pub const PUNCHED_SLOTS_MAX: u64 = 256;

/// Slots that reservations cannot use (4 MiB), so that a checkpoint can always rewrite partly
/// overwritten chunks. Such a chunk needs a fresh slot before its old one is freed.
pub const SPARE_SLOTS: u64 = 64;

/// Bytes of disk space kept free for the metadata database. Neither reservations nor the data file
/// use them. The database copies each page that it changes, and rejects all operations after a
/// failed write.
pub const META_HEADROOM_BYTES: u64 = 4 * 1024 * 1024;

/// Disk space below which no checkpoint begins, in bytes.
pub const META_HEADROOM_BYTES_MIN: u64 = META_HEADROOM_BYTES / 4;

/// Size of the spare file, whose space lets a deletion finish on a completely full disk.
pub const SPARE_FILE_BYTES: u64 = META_HEADROOM_BYTES;

/// Bytes that one changed chunk may need in the database while two transactions are kept: two leaf
/// pages, plus a share of the other pages.
pub const META_BYTES_PER_CHANGE: u64 = 16 * 1024;

/// Bytes that one chunk permanently needs in the database. This is twice its row, rounded up,
/// because pages may be half empty.
pub const META_BYTES_PER_CHUNK: u64 = 512;

/// Hole rows that take as much disk space as one slot.
pub const HOLE_ROWS_PER_SLOT: u64 = CHUNK_BYTES / META_BYTES_PER_CHUNK;

/// Maximum number of chunks that one metadata transaction changes. Limits the memory for the list
/// of changes.
pub const CHANGES_PER_TRANSACTION_MAX: usize = 65_536;

/// Maximum number of preserved versions that one transaction of reclaim checks. Their rows fill
/// less than 4 MiB of pages, even if the pages are half empty.
pub const RECLAIM_VERSIONS_MAX: usize = 16_384;

/// Steps of reclaim without a freed slot after which a checkpoint that lacks slots fails. Its next
/// attempt continues them. In between, the thread notices a stop, new deletions and freed space.
pub const FRUITLESS_STEPS_MAX: usize = 64;

/// Adjacent preserved versions that count as one changed chunk. Their rows fit in one page.
pub const VERSIONS_PER_CHANGE: usize = 16;

/// Snapshots of one volume since the last checkpoint at which the next one is due. Each adds a
/// layer that reads must search, and a transaction to the checkpoint.
pub const LAYERS_CHECKPOINT: usize = 8;

/// Chunks in the trims and write-zeroes of a shard at which a checkpoint is due (4 GiB). They take
/// almost no log, but each can cost the checkpoint a row.
pub const RANGE_CHUNKS_CHECKPOINT: u64 = 65_536;

/// Unflushed snapshots of one volume at which the leader should delay the next one. The store
/// cannot reject that snapshot, because each replica makes its checkpoints at other times.
pub const LAYERS_MAX: usize = 32;

/// Cache of the metadata database, in bytes.
pub const META_DB_CACHE_BYTES: usize = 16 * 1024 * 1024;

/// Chunks that one `block_status` call scans before it returns a partial result.
pub const STATUS_CHUNKS_MAX: u64 = 65_536;

/// Rows and lookups for one page of changed ranges. The rows cover up to 2 GiB of data. They fill
/// a few MiB, which even a cold disk reads well within the timeout of a call.
pub const CHANGES_BUDGET: u64 = 32_768;

/// The part of [`CHANGES_BUDGET`] for reading one chunk of both snapshots. A page thus has at most
/// 256 such reads, which take a spinning disk about 2 s if they are all scattered.
pub(crate) const COMPARED_CHUNK_COST: u64 = 256;

/// The part of [`CHANGES_BUDGET`] for skipping rows. The next row is usually in another page.
pub(crate) const SEEK_COST: u64 = 32;

/// Chunks that share one record of their last change (64 MiB). A record takes about 50 bytes of
/// memory, and one changed block makes a comparison read the rows of its whole region.
pub const REGION_CHUNKS_MAX: u64 = 1024;

/// Pages of a manifest that the source of a resync reads to measure a pass. They cover 2 GiB.
pub const MEASURED_PAGES_MAX: usize = 2;

/// Ranges in one page of changed ranges. Their JSON has about 250 KiB.
pub const CHANGED_RANGES_MAX: usize = 4096;

/// Lookups in unflushed layers before a comparison of snapshots releases the lock. Writes then
/// wait for less than a millisecond.
pub(crate) const LAYER_LOOKUPS_PER_LOCK: u64 = 1024;

/// Chunks that the plan of one step of a flatten scans, unless the step may copy more. Each
/// ancestor costs one of them, even if it has no chunk.
pub const FLATTEN_SCAN_MIN: u64 = 1024;

/// Maximum number of slots in the data file (4 PiB). A higher slot number indicates corruption.
pub const SLOTS_MAX: u64 = 1 << 36;

const _: () = assert!(GENTLE_BATCH_BYTES >= 2 * CHUNK_BYTES);

/// Terms that a replica skips when its log is discarded. Must exceed the number of elections since
/// the last checkpoint. Two elections a second need six days to reach this number. A term of at
/// least this number thus shows that a replica of the group has discarded its log.
pub const TERMS_SKIPPED: u64 = 1 << 20;

/// Terms that a restored copy skips at its first start, so that its leader ends all sessions. The
/// margin allows for directories that were copied at different times.
pub const TERMS_SKIPPED_BY_COPY: u64 = nbd_model::limits::TERM_JUMP_MIN + 4096;

const _: () = assert!(TERMS_SKIPPED > TERMS_SKIPPED_BY_COPY);

/// Maximum number of separate damaged ranges that an offline read records (16 MiB of memory).
pub const DAMAGED_RANGES_MAX: usize = 1 << 20;

/// Replica ids that a forced recovery skips. Must exceed the number of replicas that joined the
/// lost majority without the survivor's knowledge.
pub const REPLICA_IDS_SKIPPED: u64 = 1000;

/// Volume ids that a forced recovery skips. Must exceed the number of volumes that the lost
/// majority created without the survivor's knowledge. The ids suffice for 4096 recoveries.
pub const VOLUME_IDS_SKIPPED: u32 = 1 << 20;

/// Size of a batch in a backlog, unless one entry is larger: that of a Raft message. Each batch
/// takes 16 bytes of memory.
pub const BACKLOG_BATCH_BYTES: usize = 256 << 10;

/// The share of the file system that backlogs leave free. Kubernetes evicts pods below it.
pub const BACKLOG_FREE_PERCENT: u64 = 10;

/// Released backlog files to delete at once while space is plentiful. A checkpoint may wait for it.
pub const BACKLOG_DELETIONS_MAX: usize = 8;
