//! Limits of the data path of a node. The front end has its own in [`nbd_front::limits`].

use std::time::Duration;

use nbd_model::cluster_map::NODE_REPLICAS_MAX;

/// Capacity of a group's request queue. Connections wait while the queue is full.
pub(crate) const GROUP_MAILBOX_MAX: usize = 1024;

/// Capacity of a group's queue of control events, which are mostly Raft messages. A full queue
/// drops messages like a lossy network. 4096 is many times the leader's window for one follower.
/// Small messages take a few MiB in total, and the window limits messages with entries.
pub(crate) const GROUP_CONTROL_MAX: usize = 4096;

/// Capacity of the log thread's queue. Each group has at most
/// [`nbd_shard::limits::APPENDS_OUTSTANDING_MAX`] jobs, and a node has at most a few dozen busy
/// groups.
pub(crate) const LOG_QUEUE_MAX: usize = 65_536;

const _: () =
    assert!(LOG_QUEUE_MAX >= 2 * NODE_REPLICAS_MAX * nbd_shard::limits::APPENDS_OUTSTANDING_MAX);

/// Entry bytes that the log thread combines into one durable write.
pub(crate) const LOG_BATCH_BYTES_MAX: usize = 4 << 20;

/// The bytes that a volume or shard may send in one round of a queue that takes turns.
pub(crate) const TURN_BYTES: u64 = 64 << 10;

/// A volume counts as active for this long after its last write. A writer with longer pauses can
/// find a longer queue, but does not slow other volumes all the time.
pub(crate) const SHARE_ACTIVE: Duration = Duration::from_secs(1);

/// In-flight bytes of a shard while small writes compete with other volumes. A small write then
/// waits for one large write.
pub(crate) const SHARE_NARROW_BYTES: u64 = 1 << 20;

/// In-flight bytes of a shard while only large writes compete. They fill one write of the log.
pub(crate) const SHARE_WIDE_BYTES: u64 = 4 << 20;

/// The time that a shard's writes may be in flight, relative to one write that meets no queue. A
/// busy disk needs 200 %: a write waits for the current flush, and then for its own.
pub(crate) const SHARE_QUEUE_PERCENT: u32 = 250;

/// A write that meets no queue counts as at least this slow. A queue of 250 ms is thus always
/// allowed, which keeps the writes of the log full if the disk or the CPU is the limit.
pub(crate) const SHARE_BASE_MIN: Duration = Duration::from_millis(100);

/// Writes from this size on are large: eight of them fill [`SHARE_WIDE_BYTES`].
pub(crate) const SHARE_LARGE_BYTES: u64 = 512 << 10;

/// In-flight bytes for which a volume never waits. They add little to one write of the log.
pub(crate) const SHARE_EXEMPT_BYTES: u64 = 64 << 10;

/// A grant of credit has at least this part of a second's limit. Smaller grants need more round
/// trips, and larger ones make the other connections of the volume wait longer.
pub(crate) const GRANTS_PER_SECOND: u64 = 100;

/// How many checkpoints a write waits for if the local disk seems full.
pub(crate) const SPACE_ATTEMPTS_MAX: usize = 3;

/// How many recounts a write waits for if other replicas seem full. Two, because the first recount
/// may miss space that a trim is just freeing.
pub(crate) const SPACE_RECOUNTS_MAX: usize = 2;

/// How long a write on a full disk waits while deleted snapshots are scanned. The scan may free
/// nothing, and further deletions can keep it running. Guests give up after 30 s.
pub(crate) const RECLAIM_WAIT_MAX: Duration = Duration::from_secs(20);

/// A write of the log that takes this long is reported to the control API. A healthy hard disk
/// needs a tenth of this time.
pub(crate) const LONG_WRITE: Duration = Duration::from_millis(100);

/// The number of long writes that a node remembers. They cover at least six seconds.
pub(crate) const LONG_WRITES_MAX: usize = 64;

/// Threads of the blocking pool that read for clients. If the disk hangs, the rest of the pool's
/// 128 threads still serve other work, such as the look-up of host names.
pub(crate) const READ_THREADS_MAX: usize = 112;

/// Those of [`READ_THREADS_MAX`] that read as a follower. The leader can take over such reads, so
/// most threads stay with the shards that this node leads.
pub(crate) const FOLLOWER_READ_THREADS_MAX: usize = 32;
