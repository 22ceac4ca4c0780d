//! The limits of this crate.

use std::time::Duration;

/// Default for [`GroupConfig::tick`](crate::GroupConfig::tick).
pub const TICK: Duration = Duration::from_millis(25);

/// Largest [`GroupConfig::tick`](crate::GroupConfig::tick).
pub const TICK_MAX: Duration = Duration::from_secs(60);

/// Maximum bytes of entries in one append message; larger messages are split. 256 KiB limits how
/// long a heartbeat can wait behind an append on a shared connection. The raft-rs default of 0
/// means one entry per message.
pub const MESSAGE_BYTES_MAX: u64 = 256 << 10;

/// Maximum unacknowledged append messages per follower. With [`MESSAGE_BYTES_MAX`] each, they take
/// 16 MiB.
pub const INFLIGHT_MESSAGES_MAX: usize = 64;

/// Default for [`GroupConfig::uncommitted_bytes_max`](crate::GroupConfig::uncommitted_bytes_max).
pub const UNCOMMITTED_BYTES_MAX: usize = 64 << 20;

/// Maximum bytes of committed entries in one `Ready`, so that bursts are split. The raft-rs default
/// is unlimited.
pub const APPLY_BYTES_MAX: u64 = 8 << 20;

/// Default for [`GroupConfig::entry_bytes_max`](crate::GroupConfig::entry_bytes_max): the largest
/// mutation (1 MiB) with its header and checksums, and as much again for batching small ones.
pub const ENTRY_BYTES_MAX: usize = 2 << 20;

/// Default for [`GroupConfig::cache_bytes_max`](crate::GroupConfig::cache_bytes_max).
pub const CACHE_BYTES_MAX: usize = 16 << 20;

/// The memory of a cached entry without its data: the size of a raft-rs `Entry`, rounded up.
/// Counting it makes the cache limit apply to empty entries too.
pub const ENTRY_OVERHEAD_BYTES: usize = 160;

/// Maximum reads that wait for a barrier in one group. Further reads are rejected as
/// [`RejectReason::Full`](crate::RejectReason::Full).
pub const READS_WAITING_MAX: usize = 65_536;

/// Maximum pending fetches of evicted entries: two per possible follower. A follower over the limit
/// is retried at its next heartbeat response.
pub const FETCHES_MAX: usize = 2 * (VOTERS_MAX + LEARNERS_MAX);

/// Maximum voters in one group.
pub const VOTERS_MAX: usize = 7;

/// Maximum learners in one group.
pub const LEARNERS_MAX: usize = 7;

/// Maximum lag, in entries, at which a replica counts as caught up for a membership change. Applies
/// to promoted learners and to remaining voters. Under load, a few hundred entries are in flight to
/// each follower. A replica that lags more delays every commit that needs it.
pub const VOTER_LAG_MAX: u64 = 512;

/// Ticks between repeated snapshot offers to a follower that has not caught up. The offer or its
/// response may have been lost.
pub const SNAPSHOT_OFFER_TICKS: u32 = 40;

/// Ticks after which a follower that answers, but takes no entry, counts as stalled: 5 s. A working
/// follower gets the next entries with each heartbeat at the latest.
pub const FOLLOWER_STALL_TICKS: u64 = 200;

/// The estimated rows since its last checkpoint at which a follower delays further trims (48 GiB).
pub const UNFLUSHED_ROWS_MAX: u64 = 12 << 16;

/// Election timeouts without contact to a majority before a leader steps down.
///
/// raft-rs steps down after one timeout. A CPU overload of 300 ms would then cause an election,
/// even though the followers still receive heartbeats. Waiting longer is safe: the read lease
/// expires earlier, and other replicas can elect a new leader anyway.
pub const STEP_DOWN_ELECTIONS: u64 = 2;

/// A replica starts no campaign while this many appends wait for its disk. Its requests would wait
/// behind them, and could fill the caller's queue, so that it drops the votes.
pub const CAMPAIGN_APPENDS_MAX: usize = 16;

/// The longest wait for the votes of others, in multiples of the replica's own sync. Those who are
/// this much faster than a voter soon elect a leader without it.
pub const VOTE_WAIT_SYNCS_MAX: u64 = 4;

/// A leader waits this many of its own syncs for another disk. The target of a transfer stores the
/// last entries and then its vote, and each can wait for an earlier write.
pub const PATIENCE_SYNCS: u64 = 4;

/// The limit of that wait: 10 s. No write is accepted during a transfer.
pub const PATIENCE_TICKS_MAX: u64 = 400;

/// Election timeouts without a commit after which a leader verifies its uncommitted entries.
pub const DAMAGE_CHECK_ELECTIONS: u64 = 3;

/// Election timeouts without a campaign after a leader has stepped down because of a damaged entry.
/// The other replicas get time for several elections.
pub const DAMAGE_PAUSE_ELECTIONS: u64 = 10;

/// The largest term or index accepted from a peer. Correct peers never reach it, and it is far
/// enough below `u64::MAX` to prevent overflow.
pub const COUNTER_MAX: u64 = u64::MAX / 2;

const _: () = assert!(UNCOMMITTED_BYTES_MAX as u64 >= MESSAGE_BYTES_MAX);
const _: () = assert!(UNCOMMITTED_BYTES_MAX >= ENTRY_BYTES_MAX);
