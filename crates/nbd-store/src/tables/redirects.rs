//! The redirects of a shard, and the format of their records.
//!
//! ```text
//! key: the name    body: | volume u64 |, then the tagged tail: 1 shard u32, if not the creator
//! ```

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use nbd_model::input::Input;
use nbd_model::limits::VOLUME_NAME_BYTES_MAX;
use nbd_model::tail::{put_field, take_field};
use nbd_model::{Redirect, ShardId, VolumeId};

const TAG_SHARD: u8 = 1;

/// The new target of each changed name, or `None` if its redirect was removed.
pub(crate) type RedirectChanges = BTreeMap<Arc<str>, Option<Redirect>>;

/// The redirect table.
#[derive(Debug, Default)]
pub(crate) struct Redirects {
    by_name: BTreeMap<Arc<str>, Redirect>,
    changes: RedirectChanges,
    /// The number of names with `@`. Only a split creates such a redirect.
    at_names: usize,
}

/// Encodes the body of a record without its seal.
pub(crate) fn encode_redirect(redirect: &Redirect) -> Vec<u8> {
    let mut out = redirect.volume.0.to_le_bytes().to_vec();
    if redirect.shard != redirect.volume.creator() {
        put_field(&mut out, TAG_SHARD, &redirect.shard.0.to_le_bytes());
    }
    out
}

/// Returns `None` if the name or the body is malformed.
pub(crate) fn decode_redirect(name: &[u8], body: &[u8]) -> Option<Redirect> {
    let mut rest = Input(body);
    let volume = VolumeId(rest.u64()?);
    let shard = match take_field(&mut rest, TAG_SHARD) {
        Some(value) => ShardId(u32::from_le_bytes(value.try_into().ok()?)),
        None => volume.creator(),
    };
    let name = std::str::from_utf8(name).ok()?;
    (rest.0.is_empty() && (1..=VOLUME_NAME_BYTES_MAX).contains(&name.len())).then(|| Redirect {
        name: name.into(),
        volume,
        shard,
    })
}

impl Redirects {
    pub(crate) fn get(&self, name: &str) -> Option<&Redirect> {
        self.by_name.get(name)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_name.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    pub(crate) const fn has_at_names(&self) -> bool {
        self.at_names > 0
    }

    /// The redirects whose names follow `name`, in order. All names follow the empty one.
    pub(crate) fn after(&self, name: &str) -> impl Iterator<Item = Redirect> {
        let rows = self.by_name.range::<str, _>((Bound::Excluded(name), Bound::Unbounded));
        rows.map(|(_, redirect)| redirect.clone())
    }

    /// Adds a checkpointed redirect. Returns `false` if its name is a duplicate.
    #[must_use]
    pub(crate) fn load(&mut self, redirect: Redirect) -> bool {
        let has_at = redirect.name.contains('@');
        let is_new = self.by_name.insert(Arc::clone(&redirect.name), redirect).is_none();
        self.at_names += usize::from(is_new && has_at);
        is_new
    }

    pub(crate) fn insert(&mut self, redirect: Redirect) {
        self.changes.insert(Arc::clone(&redirect.name), Some(redirect.clone()));
        _ = self.load(redirect);
    }

    pub(crate) fn remove(&mut self, name: &str) {
        if let Some((name, _)) = self.by_name.remove_entry(name) {
            self.at_names -= usize::from(name.contains('@'));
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
        let body = encode_redirect(&Redirect::new("db", volume));
        assert_eq!(body, crate::golden::bytes(GOLDEN, "redirect"));
        assert_eq!(decode_redirect(b"db", &body), Some(Redirect::new("db", volume)));
        let moved = Redirect { shard: ShardId(9), ..Redirect::new("db", volume) };
        assert_eq!(encode_redirect(&moved), [&body[..], &[1, 4, 0, 9, 0, 0, 0]].concat());
        assert_eq!(decode_redirect(b"db", &encode_redirect(&moved)), Some(moved));
        for name in [&b""[..], b"\xff", &[b'x'; VOLUME_NAME_BYTES_MAX + 1]] {
            assert_eq!(decode_redirect(name, &body), None);
        }
        let unknown_tag = [&body[..], &[2, 0, 0]].concat();
        assert_eq!(decode_redirect(b"db", &unknown_tag), None);
        assert_eq!(decode_redirect(b"db", &body[..7]), None);
    }
}
