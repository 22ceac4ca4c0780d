//! The times and thresholds of the planner. A point is one percent of a node's disk.

use std::time::Duration;

/// Each node reports at least this often.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// A node or shard is silent after two lost reports.
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(12);

/// Nodes that fail together sent their last reports at different times. All of them must count as
/// silent before the first one counts as dead.
pub(crate) const DEAD_AFTER_MIN: Duration = Duration::from_secs(18);

/// An order or report that has not arrived within this time is lost. Calls time out much sooner.
pub(crate) const DELAY_MAX: Duration = Duration::from_secs(60);

/// The longest pause of a shard after failed orders. It is short, because it also delays repairs.
pub(crate) const SHARD_BACKOFF_MAX: Duration = Duration::from_secs(20);

/// The longest pause of balancing towards a node after failed orders. Each attempt is logged.
pub(crate) const TARGET_BACKOFF_MAX: Duration = Duration::from_secs(160);

/// Failed orders count for this long after the last one, which outlasts each pause.
pub(crate) const FAILURES_KEPT_FOR: Duration = Duration::from_secs(300);

/// Fewer failed orders in a row can come from a change of leader.
pub(crate) const FAILURES_REPORTED: u32 = 4;

/// A move without progress for this long has stalled. A reboot of its target takes less.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(600);

/// The pause of a stalled move's target, or of an outpaced move's shard. Such causes tend to last.
/// It is also the longest pause between refused splits, each of which can load three disks.
pub(crate) const REST: Duration = Duration::from_secs(3600);

/// A refused split stays due during a pause up to this length. Busy disks refuse a few in a row,
/// and a large shard that moves whole costs far more than this wait.
pub(crate) const SPLIT_AWAITED_MAX: Duration = Duration::from_secs(200);

/// Each transfer of leadership pauses the clients of a shard, so transfers are this far apart.
pub(crate) const TRANSFER_INTERVAL: Duration = Duration::from_secs(600);

/// A plan begins no further transfers beyond this number, so that few clients reconnect at once.
pub(crate) const PLAN_TRANSFERS_MAX: usize = 16;

/// A machine sends this many copies at once, which leaves bandwidth for its clients.
pub(crate) const SENDS_MAX: usize = 2;

/// A search for room compares this many nodes, because each costs a search for several targets.
pub(crate) const ROOM_CHOICES_MAX: usize = 8;

/// A larger difference of fill, in points, is worth a copy.
pub(crate) const FILL_GAP_MAX: f64 = 10.0;

/// A move that reverses a gap must shrink it by this many points, so that no replica returns soon.
pub(crate) const FILL_GAIN_MIN: f64 = 4.0;

/// Fills within this many points count as equal. Some growth then still causes no move.
pub(crate) const FILL_GAP_EVEN: f64 = 5.0;

/// Balancing fills a node to at most this percentage, so that some growth causes no evacuation.
pub(crate) const BALANCE_FILL_MAX: f64 = 80.0;

/// A smaller shard is tiny: logs and other files change the fill of a disk more than it does.
pub(crate) const TINY_BYTES: f64 = (64 << 20) as f64;

/// The range of [`TINY_BYTES`], in points of the smallest disk, for very large and small disks.
pub(crate) const TINY_POINTS: (f64, f64) = (0.1, 2.0);

/// Write rates are compared in steps of this size, since smaller differences hardly slow a copy.
pub(crate) const WRITE_RATE_STEP: u64 = 50;

/// A node should have this many replicas, and none above this part of its disk. With fewer or
/// larger ones, a single move changes its fill too much.
pub(crate) const NODE_PARTS: usize = 8;

/// A smaller shard is never split. It moves in about a second, and each further replica costs CPU
/// time for ever, because shards never merge.
pub(crate) const SPLIT_BYTES_MIN: u64 = 64 << 20;

/// No shard is split on a node with this many replicas, so that repairs keep room.
pub(crate) const SPLIT_REPLICAS_MAX: usize = nbd_model::cluster_map::NODE_REPLICAS_MAX * 3 / 4;
