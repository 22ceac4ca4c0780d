//! The full name of a snapshot, `VOLUME@SNAPSHOT`, under which clients attach it.

use std::fmt;

use crate::{is_snapshot_name, volume_name};

/// The two parts of a snapshot's full name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotName<'a> {
    /// The name of the volume. It may contain `@`.
    pub volume: &'a str,
    /// The name of the snapshot among those of its volume.
    pub snapshot: &'a str,
}

impl<'a> SnapshotName<'a> {
    /// Splits `name` at its last `@`. Returns `None` if no snapshot can have this name.
    ///
    /// A volume with exactly this name comes first, so callers look for that volume before.
    #[must_use]
    pub fn parse(name: &'a str) -> Option<Self> {
        let (volume, snapshot) = name.rsplit_once('@')?;
        is_snapshot_name(snapshot).then(|| Self { volume: volume_name(volume), snapshot })
    }
}

impl fmt::Display for SnapshotName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_at_sign_begins_the_snapshot() {
        for (name, volume, snapshot) in
            [("vol@monday", "vol", "monday"), ("a@b@c", "a@b", "c"), ("@1", "default", "1")]
        {
            assert_eq!(SnapshotName::parse(name), Some(SnapshotName { volume, snapshot }));
        }
        assert_eq!(SnapshotName::parse("@1").unwrap().to_string(), "default@1");
        for name in ["", "vol", "vol@", "vol@ro", "vol@single:1", "vol@a b", "vol@a..b"] {
            assert_eq!(SnapshotName::parse(name), None, "{name}");
        }
    }
}
