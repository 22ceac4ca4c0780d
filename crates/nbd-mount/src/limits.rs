//! Sizes and times, with the reason for each number.

use std::time::Duration;

/// The block size below a file system. It equals that of the store, so no write needs a read.
pub(crate) const BLOCK_BYTES: usize = 4096;

/// The block size of a raw device. Images with a partition table usually need it.
pub(crate) const SECTOR_BYTES: u64 = 512;

/// The end of a volume that no new file system uses. It begins with the marker, because `mkfs.xfs`
/// erases the last 128 KiB of a device, whatever size it is given.
pub(crate) const TAIL_BYTES: u64 = 1 << 20;

/// The first device number. Other programs take the lowest free number, and should not get one that
/// a container still names.
pub(crate) const FIRST_DEVICE: u32 = 128;

/// The delay between attempts to attach. It is small beside the writer timeout of 30 s.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A trim covers at least this much in a step, and has at most this many steps. An unmount waits
/// for one step. Old XFS trims each free extent that a step touches, so more steps repeat work.
pub(crate) const TRIM_STEP_BYTES_MIN: u64 = 1 << 30;
pub(crate) const TRIM_STEPS_MAX: u64 = 64;

/// The pause after each step of a trim, in which a waiting unmount gets its turn.
pub(crate) const TRIM_PAUSE: Duration = Duration::from_millis(100);

/// The start of an encrypted volume, which holds its LUKS2 header. This is room for 8 keys.
pub const HEADER_BYTES: u64 = 2 << 20;

/// A header is copied in parts of this size. The allocator would keep a larger buffer per thread.
pub(crate) const HEADER_PART_BYTES: usize = 64 << 10;

/// A shorter key is easy to guess. The prompt of `cryptsetup` takes no longer one.
pub(crate) const KEY_BYTES_MIN: usize = 16;
pub(crate) const KEY_BYTES_MAX: usize = 512;

/// Each earlier key can cost a mount one key derivation for each slot.
pub(crate) const PREVIOUS_KEYS_MAX: usize = 8;

/// The memory of one key derivation, and how many run at a time. The default of `cryptsetup` is up
/// to 1 GiB for each, which would exceed the memory limit of a driver's pod.
pub(crate) const DERIVATION_KIB: u64 = 32 << 10;
pub(crate) const DERIVATIONS_MAX: usize = 2;

/// A `cryptsetup` that runs for this long waits for its device, and has freed that memory.
pub(crate) const DERIVATION_TIMEOUT: Duration = Duration::from_secs(30);
