//! Sizes and times, with the reason for each number.

use std::time::Duration;

use nbd_model::limits::CHAIN_BRANCHES_MAX;

/// Sizes are multiples of this, so that every block size and partition alignment fits.
pub(crate) const SIZE_STEP: u64 = 1 << 20;

/// The size of a volume whose request names none. Kubernetes always names one.
pub(crate) const DEFAULT_SIZE: u64 = 1 << 30;

/// The pause before each search for deleted claims whose time has ended. It asks each shard once.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(20);

/// The specification's limit for a string.
pub(crate) const NAME_BYTES_MAX: usize = 128;

/// Longer names are replaced by their hash, so that ids stay short. Those of Kubernetes fit.
pub(crate) const PLAIN_NAME_BYTES_MAX: usize = 48;

/// The largest page of the control API.
pub(crate) const PAGE_ITEMS_MAX: i32 = 1000;

/// A new clone with this many ancestors is flattened in the background.
pub(crate) const ANCESTORS_TO_FLATTEN: usize = CHAIN_BRANCHES_MAX / 2;

/// A new clone with this many ancestors is complete only once it is flat. Otherwise quick series of
/// restores would reach the cluster's limit, with a snapshot that can never be restored.
pub(crate) const ANCESTORS_TO_WAIT: usize = CHAIN_BRANCHES_MAX - 3;

/// How long a stop waits for running calls. Kubernetes kills a container after 30 s.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the first mount waits for another writer. Only a failed call gives the pod an event.
/// A pod that simply moves has left its old machine by then.
pub(crate) const FIRST_REFUSAL_AFTER: Duration = Duration::from_secs(15);

/// How long after a refusal a mount counts as its repetition. The kubelet pauses for up to 122 s.
pub(crate) const REFUSAL_MEMORY: Duration = Duration::from_secs(300);

/// The longest pause between searches for file systems whose trim is due. A search is local.
pub(crate) const TRIM_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The pause between attempts to get the HTTP port. Each failure logs a line.
pub(crate) const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(10);
