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
