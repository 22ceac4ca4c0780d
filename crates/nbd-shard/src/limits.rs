//! The limits of this crate.

use std::time::Duration;

/// Maximum log writes with entries that a leader has in flight: one being written and one queued.
/// Commands that arrive meanwhile are packed into fewer, larger entries.
pub const APPENDS_IN_FLIGHT_MAX: usize = 2;

/// Maximum log writes that any replica has in flight: twice the raft-rs window for one follower.
///
/// At this limit the replica only answers heartbeats, and ignores ticks. The leader then resends at
/// the pace of responses, and a replica with a hung disk starts no elections.
pub const APPENDS_OUTSTANDING_MAX: usize = 128;

/// Maximum log writes whose results may wait for a replica's next event. The caller's queue of
/// results must hold more, or the log's writer would wait for that event too.
pub const DEFERRED_RESULTS_MAX: usize = 16;

/// Maximum size of an entry of packed commands. A larger command gets its own entry without being
/// copied. This is half the Raft message size, so that a packed entry never fills a message.
pub const ENTRY_PACK_BYTES_MAX: usize = 128 << 10;

/// Maximum front ends and single writers whose sessions one entry ends after a loss of writes.
/// Their commands take less than the 2 MiB of an entry.
pub const OPENING_COMMANDS_MAX: usize = 4096;

/// Maximum requests that wait for the end of read leases. Each waits for less than an election
/// timeout. At this limit, the leader takes no proposals.
pub const DELAYED_REQUESTS_MAX: usize = 4096;

/// Maximum bytes proposed in one step: about the size of one durable log write.
pub const PROPOSE_BYTES_MAX: usize = 4 << 20;

/// Maximum entries that the log retains for followers. Each takes 48 bytes of memory.
pub const KEPT_ENTRIES_MAX: usize = 262_144;

/// Maximum bytes that one request copies to the backlog. A flush of the log may wait behind them.
pub const SAVE_BYTES_MAX: u64 = 1536 << 10;

/// Ticks between updates of the log retention.
pub const RETENTION_TICKS: u32 = 40;

/// How long a leader retains the log for a resyncing follower that does not respond. A busy
/// follower may miss some heartbeats.
pub const COPY_SILENT_MAX: Duration = Duration::from_secs(10);

/// The initial stall timeout, after which a leader with a hung disk transfers leadership: 2 s. The
/// slowest flushes of a working disk take a few hundred milliseconds.
pub const STALL_TICKS: u32 = 80;

/// The maximum stall timeout: 64 s. Each transfer because of a stall doubles the timeout.
pub const STALL_TICKS_MAX: u32 = STALL_TICKS << 5;

/// The stall timeout resets after this many ticks without a stall-related transfer: 1 hour.
pub const STALL_RESET_TICKS: u32 = 144_000;

/// How long before the stall timeout the leader probes the other disks: 1 s.
pub const PROBE_LEAD_TICKS: u32 = 40;

/// Ticks within which the other disks must store the probe, or count as hung too: 0.5 s.
pub const PROBE_TIMEOUT_TICKS: u32 = 20;

/// The minimum duration of a slow log write: 0.2 s.
pub const SLOW_TICKS: u32 = 8;

/// A slow log write takes at least this many times as long as on the other disks.
pub const SLOW_FACTOR: u32 = 8;

/// The window over which a leader measures its disk: 10 s, or longer if there are few writes.
pub const WINDOW_TICKS: u32 = 400;

/// The minimum number of log writes in a measurement window, unless slow ones fill it.
pub const WINDOW_WRITES_MIN: u32 = 16;

/// The initial cooldown after a leadership transfer caused by a slow disk: 10 minutes. Each such
/// transfer doubles the cooldown.
pub const COOLDOWN_TICKS_MIN: u32 = 24_000;

/// The maximum cooldown after a leadership transfer caused by a slow disk: about a day.
pub const COOLDOWN_TICKS_MAX: u32 = COOLDOWN_TICKS_MIN << 7;

/// How long a voter in a group of two stays silent after it has lost entries: four default election
/// timeouts. A leader without a majority steps down after two to three timeouts.
pub const SILENT_TICKS: u32 = 48;

/// Maximum number of silent periods; see [`SILENT_TICKS`]. Each period doubles, for a total of 8.4
/// s. A leader that survives all periods has a majority without this replica.
pub const SILENCES_MAX: u32 = 3;

/// The estimated rows since its last checkpoint at which a replica asks its leader to wait with
/// further trims (16 GiB). It is so far below the group's own limit that a late report is harmless.
pub const AWAITED_ROWS: u64 = nbd_consensus::limits::UNFLUSHED_ROWS_MAX / 3;
