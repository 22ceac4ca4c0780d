//! Sizes and times, with their reasons.

use std::time::Duration;

/// A volume's name is also a file name.
pub(crate) const NAME_BYTES_MAX: usize = 255;

/// A call has only a name, and an ID or a few options.
pub(crate) const REQUEST_BYTES_MAX: usize = 64 << 10;

/// Sizes are rounded up to this, so that the device's blocks divide them.
pub(crate) const SIZE_STEP: u64 = 1 << 20;

/// Exceeds the longest deadline of the control API, and stays within Docker's patience.
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(25);

/// A request that fails sooner costs so little that each call may try again.
pub(crate) const SLOW_FAILURE: Duration = Duration::from_secs(1);

/// How often the plugin checks whether an outage has ended.
pub(crate) const OUTAGE_INTERVAL: Duration = Duration::from_secs(2);

/// How soon the last list has the volumes that other machines create.
pub(crate) const LIST_INTERVAL: Duration = Duration::from_secs(60);

/// How long a deletion waits for clients to leave. A session ends a moment after its device, or
/// after an election.
pub(crate) const DETACH_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(200);

/// How often the plugin looks for containers within `--release-after`.
pub(crate) const CHECKS_BEFORE_RELEASE: u32 = 8;

/// How long running calls may delay a stop. A call that is cut off can be repeated.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Docker answers a start only after all mounts of the container.
pub(crate) const ENGINE_TIMEOUT: Duration = Duration::from_mins(10);

/// Suffices for several thousand containers of one volume.
pub(crate) const ENGINE_REPLY_BYTES_MAX: u64 = 16 << 20;
