//! The sizes of the log that a node chooses by itself.

use std::fmt;
use std::str::FromStr;

use nbd_service::ByteSize;

/// The smallest automatic log limit. Settings that depend on the limit must fit this size.
pub(super) const AUTO_LOG_BYTES_MIN: u64 = 1 << 30;

/// The largest automatic log limit. A restart reads up to half of the limit within seconds.
const AUTO_LOG_BYTES_MAX: u64 = 4 << 30;

/// The value of a flag that takes a size or `auto`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoSize {
    /// The node chooses the size when it starts.
    Auto,
    /// The operator has chosen the size.
    Fixed(ByteSize),
}

impl AutoSize {
    pub(crate) const fn fixed(self) -> Option<ByteSize> {
        match self {
            Self::Auto => None,
            Self::Fixed(size) => Some(size),
        }
    }
}

impl From<ByteSize> for AutoSize {
    fn from(size: ByteSize) -> Self {
        Self::Fixed(size)
    }
}

impl FromStr for AutoSize {
    type Err = <ByteSize as FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "auto" { Ok(Self::Auto) } else { text.parse().map(Self::Fixed) }
    }
}

impl fmt::Display for AutoSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Fixed(size) => size.fmt(f),
        }
    }
}

/// The file system of a data directory when the node starts, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DiskSpace {
    pub(crate) size: u64,
    pub(crate) available: u64,
    /// The segment files that exist already.
    pub(crate) log_files: u64,
}

/// The automatic log limit: 1/32 of the file system.
///
/// The store sets aside the space by which the log can still grow. That growth takes at most a
/// quarter of the free space, so that a restart does not make a disk full.
pub(super) fn log_bytes_max(disk: DiskSpace, segment_bytes: u64) -> u64 {
    let bytes = (disk.size / 32).min(disk.log_files + disk.available / 4).min(AUTO_LOG_BYTES_MAX);
    (bytes - bytes % segment_bytes).max(AUTO_LOG_BYTES_MIN)
}

/// The automatic amount of log between two checkpoints. A paced checkpoint lasts for a further
/// third of it. The log is then half full, and does not slow writers down yet.
pub(super) const fn checkpoint_log_bytes(log_bytes_max: u64) -> u64 {
    log_bytes_max / 8 * 3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_limit_follows_the_size_and_the_free_space_of_the_disk() {
        for (size_gib, available_gib, log_files_mib, expected_mib) in [
            (0, 0, 0, 1024),
            (20, 20, 0, 1024),
            (65, 60, 0, 2048),
            (1000, 900, 0, 4096),
            (1000, 2, 640, 1152),
            // A full disk keeps the log that it has.
            (1000, 0, 2560, 2560),
        ] {
            let (size, available) = (size_gib << 30, available_gib << 30);
            let disk = DiskSpace { size, available, log_files: log_files_mib << 20 };
            assert_eq!(log_bytes_max(disk, 64 << 20) >> 20, expected_mib, "{disk:?}");
        }
    }
}
