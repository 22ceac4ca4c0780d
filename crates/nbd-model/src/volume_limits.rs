//! The limits of a volume's requests and bytes. They need [`crate::FormatLevel::GROWTH`].

use std::ops::RangeInclusive;

/// The limits that a user may set, in requests a second. At the lowest, the 128 requests of a Linux
/// client still finish within its timeout of 30 s.
pub const IOPS_LIMITS: RangeInclusive<u64> = 10..=1_000_000_000;

/// The same in bytes a second, for requests of 128 KiB.
pub const BANDWIDTH_LIMITS: RangeInclusive<u64> = 1 << 20..=1 << 40;

/// What all clients of a volume and of its snapshots may use together. 0 means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VolumeLimits {
    /// Requests a second.
    pub iops: u64,
    /// Bytes a second, read or written.
    pub bandwidth: u64,
}

impl VolumeLimits {
    /// The limits of a new volume.
    pub const NONE: Self = Self { iops: 0, bandwidth: 0 };

    /// The stored form: `| iops u64 | bandwidth u64 |`.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        [self.iops, self.bandwidth].map(u64::to_le_bytes).concat()
    }

    /// Returns `None` if `bytes` has the wrong length.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (&[iops, bandwidth], []) = bytes.as_chunks() else { return None };
        Some(Self { iops: u64::from_le_bytes(iops), bandwidth: u64::from_le_bytes(bandwidth) })
    }
}

/// Who changes a limit. The number is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum LimitSetter {
    /// An admin of the whole cluster. The new limits also become the ceilings of the volume.
    Cluster = 1,
    /// An admin of a project. A change that exceeds a ceiling has no effect.
    Project = 2,
}

/// New values for some of the [`VolumeLimits`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LimitsChange {
    /// `None` keeps the limit, and 0 removes it.
    pub iops: Option<u64>,
    /// As `iops`.
    pub bandwidth: Option<u64>,
}

impl LimitsChange {
    /// Whether both limits stay as they are.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.iops.is_none() && self.bandwidth.is_none()
    }

    /// Checks the values that a user has given.
    ///
    /// # Errors
    /// A value is neither 0 nor in its range.
    pub fn check(self) -> Result<(), InvalidLimit> {
        match self {
            Self { iops: Some(iops @ 1..), .. } if !IOPS_LIMITS.contains(&iops) => {
                Err(InvalidLimit::Iops(iops))
            }
            Self { bandwidth: Some(bytes @ 1..), .. } if !BANDWIDTH_LIMITS.contains(&bytes) => {
                Err(InvalidLimit::Bandwidth(bytes))
            }
            _ => Ok(()),
        }
    }

    /// Whether the change removes a limit that `ceilings` has, or sets a higher one.
    #[must_use]
    pub fn exceeds(self, ceilings: VolumeLimits) -> bool {
        let exceeds = |new, ceiling| ceiling != 0 && !(1..=ceiling).contains(&new);
        let new = self.applied_to(ceilings);
        exceeds(new.iops, ceilings.iops) || exceeds(new.bandwidth, ceilings.bandwidth)
    }

    /// The limits after this change.
    #[must_use]
    pub fn applied_to(self, old: VolumeLimits) -> VolumeLimits {
        VolumeLimits {
            iops: self.iops.unwrap_or(old.iops),
            bandwidth: self.bandwidth.unwrap_or(old.bandwidth),
        }
    }
}

/// A limit is out of range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLimit {
    /// See [`IOPS_LIMITS`].
    #[error("got {0} requests a second: expected 10 to 1000000000, or 0 for no limit")]
    Iops(u64),
    /// See [`BANDWIDTH_LIMITS`].
    #[error("got {0} bytes a second: expected 1MiB to 1TiB, or 0 for no limit")]
    Bandwidth(u64),
}
