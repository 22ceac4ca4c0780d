//! The redirects of a shard, and the format of their records.
//!
//! ```text
//! key: the name    body: | volume u64 |, then a tagged tail, which has no tags yet
//! ```

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use nbd_model::limits::VOLUME_NAME_BYTES_MAX;
use nbd_model::{Redirect, VolumeId};

/// The new target of each changed name, or `None` if its redirect was removed.
pub(crate) type RedirectChanges = BTreeMap<Arc<str>, Option<VolumeId>>;

/// The redirect table.
#[derive(Debug, Default)]
pub(crate) struct Redirects {
    by_name: BTreeMap<Arc<str>, VolumeId>,
    changes: RedirectChanges,
}

/// Encodes the body of a record without its seal.
pub(crate) fn encode_redirect(volume: VolumeId) -> Vec<u8> {
    volume.0.to_le_bytes().to_vec()
}

/// Returns `None` if the name or the body is malformed.
pub(crate) fn decode_redirect(name: &[u8], body: &[u8]) -> Option<Redirect> {
    let volume = VolumeId(u64::from_le_bytes(body.try_into().ok()?));
    let name = std::str::from_utf8(name).ok()?;
    (1..=VOLUME_NAME_BYTES_MAX)
        .contains(&name.len())
        .then(|| Redirect { name: name.into(), volume })
}

impl Redirects {
    pub(crate) fn get(&self, name: &str) -> Option<VolumeId> {
        self.by_name.get(name).copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_name.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// The redirects whose names follow `name`, in order. All names follow the empty one.
    pub(crate) fn after(&self, name: &str) -> impl Iterator<Item = Redirect> {
        let rows = self.by_name.range::<str, _>((Bound::Excluded(name), Bound::Unbounded));
        rows.map(|(name, volume)| Redirect { name: Arc::clone(name), volume: *volume })
    }

    /// Adds a checkpointed redirect. Returns `false` if its name is a duplicate.
    #[must_use]
    pub(crate) fn load(&mut self, redirect: Redirect) -> bool {
        self.by_name.insert(redirect.name, redirect.volume).is_none()
    }

    pub(crate) fn insert(&mut self, name: &str, volume: VolumeId) {
        let name = Arc::<str>::from(name);
        self.changes.insert(Arc::clone(&name), Some(volume));
        self.by_name.insert(name, volume);
    }

    pub(crate) fn remove(&mut self, name: &str) {
        if let Some((name, _)) = self.by_name.remove_entry(name) {
            self.changes.insert(name, None);
        }
    }

    /// Returns the changes since the last call.
    pub(crate) fn take_changes(&mut self) -> RedirectChanges {
        std::mem::take(&mut self.changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = include_str!("../../tests/golden/redirects.txt");

    #[test]
    fn records_keep_their_bytes_and_malformed_ones_are_refused() {
        let volume = VolumeId(0x2_0000_0007);
        let body = encode_redirect(volume);
        assert_eq!(body, crate::golden::bytes(GOLDEN, "redirect"));
        assert_eq!(decode_redirect(b"db", &body), Some(Redirect { name: "db".into(), volume }));
        for name in [&b""[..], b"\xff", &[b'x'; VOLUME_NAME_BYTES_MAX + 1]] {
            assert_eq!(decode_redirect(name, &body), None);
        }
        let unknown_tag = [&body[..], &[1, 0, 0]].concat();
        assert_eq!(decode_redirect(b"db", &unknown_tag), None);
        assert_eq!(decode_redirect(b"db", &body[..7]), None);
    }
}
