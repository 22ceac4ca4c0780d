//! Lists volumes page by page, without stalling the thread that applies entries.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use nbd_model::{Labels, VolumeId, VolumeInfo};

use super::reader::ShardReader;
use crate::limits::SCANNED_PER_LOCK;

/// The sort key of a listing. Ties are ordered by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum VolumeOrder {
    /// By the bytes of the name.
    #[default]
    Name,
    /// By size.
    Size,
    /// By creation time.
    Created,
    /// By modification time.
    Modified,
    /// By the bytes in the data file, as of the last checkpoint.
    Allocated,
}

/// A cursor in a listing. Stays valid if its volume is deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListPosition {
    /// Name of the volume.
    pub name: String,
    /// The volume's sort key. Ignored for [`VolumeOrder::Name`].
    pub value: u64,
}

/// The filters, order and page of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListQuery {
    /// Selects the names that start with this prefix.
    pub prefix: String,
    /// Selects the names that contain this text, whatever the case of its ASCII letters.
    pub contains: String,
    /// Selects the deleted volumes that are kept. Their names repeat, so do not sort by name.
    pub deleted: bool,
    /// Selects the volumes that have all these labels with these values.
    pub labels: Labels,
    /// The sort key.
    pub order: VolumeOrder,
    /// Reverses the order, including the order of ties.
    pub descending: bool,
    /// The page starts after this position.
    pub after: Option<ListPosition>,
    /// Maximum number of volumes in the page.
    pub limit: usize,
}

impl ListQuery {
    fn matches(&self, volume: &VolumeInfo) -> bool {
        let (name, text) = (volume.name.as_bytes(), self.contains.as_bytes());
        !volume.needs_redirect
            && volume.is_deleted() == self.deleted
            && volume.name.starts_with(&self.prefix)
            && (text.is_empty() || name.windows(text.len()).any(|it| it.eq_ignore_ascii_case(text)))
            && self.labels.iter().all(|(name, value)| volume.labels.get(name) == Some(value))
    }
}

/// The smallest string greater than all strings that start with `prefix`, if one exists.
fn end_of_prefix(prefix: &str) -> Option<String> {
    let mut end = prefix.to_owned();
    while let Some(last) = end.pop() {
        // Skip the surrogates between U+D7FF and U+E000, which are not characters.
        let next = match last {
            '\u{d7ff}' => Some('\u{e000}'),
            last => char::from_u32(u32::from(last) + 1),
        };
        if let Some(next) = next {
            end.push(next);
            return Some(end);
        }
    }
    None
}

impl ShardReader {
    /// Returns a page of volumes, and whether more follow. Concurrent changes may or may not
    /// appear.
    ///
    /// Takes about a microsecond per scanned volume. Name order scans until the page is full, and
    /// other orders scan the whole shard. Entries can be applied meanwhile.
    #[must_use]
    pub fn list(&self, query: &ListQuery) -> (Vec<VolumeInfo>, bool) {
        if query.limit == 0 {
            return (Vec::new(), self.volume_count() > 0);
        }
        match query.order {
            VolumeOrder::Name => self.list_by_name(query),
            _ if query.descending => {
                let after =
                    query.after.as_ref().map(|at| Reverse((at.value, at.name.as_str().into())));
                self.list_by_value(query, after, Reverse)
            }
            _ => {
                let after = query.after.as_ref().map(|at| (at.value, at.name.as_str().into()));
                self.list_by_value(query, after, |key| key)
            }
        }
    }

    /// The primary sort key of `volume`. The name is the secondary key.
    #[must_use]
    pub fn sort_value(&self, order: VolumeOrder, volume: &VolumeInfo) -> u64 {
        match order {
            VolumeOrder::Name => 0,
            VolumeOrder::Size => volume.size,
            VolumeOrder::Created => volume.created_ms,
            VolumeOrder::Modified => volume.modified_ms,
            VolumeOrder::Allocated => self.checkpointed_bytes(volume.branch),
        }
    }

    fn list_by_name(&self, query: &ListQuery) -> (Vec<VolumeInfo>, bool) {
        let end = end_of_prefix(&query.prefix);
        let after = query.after.as_ref().map(|after| after.name.clone());
        // The scan resumes after this name, in the direction of the query.
        let mut seen: Option<Arc<str>> = after.map(Into::into);
        let mut found = Vec::new();
        loop {
            let first = match &seen {
                Some(seen) if !query.descending && **seen >= *query.prefix => {
                    Bound::Excluded(&**seen)
                }
                _ => Bound::Included(&*query.prefix),
            };
            let last = match (&seen, &end) {
                (Some(seen), Some(end)) if query.descending && **seen < **end => {
                    Bound::Excluded(&**seen)
                }
                (Some(seen), None) if query.descending => Bound::Excluded(&**seen),
                (_, Some(end)) => Bound::Excluded(&**end),
                (_, None) => Bound::Unbounded,
            };
            if is_empty(first, last) {
                return (found, false);
            }
            let mut scanned = 0;
            let mut newest = None;
            {
                let state = self.shard.state.read();
                let mut names = state.metadata.volumes.named((first, last));
                let mut next = || if query.descending { names.next_back() } else { names.next() };
                while scanned < SCANNED_PER_LOCK
                    && let Some(volume) = next()
                {
                    scanned += 1;
                    newest = Some(Arc::clone(&volume.name));
                    if !query.matches(volume) {
                        continue;
                    }
                    if found.len() == query.limit {
                        return (found, true);
                    }
                    found.push(volume.clone());
                }
            }
            if scanned < SCANNED_PER_LOCK {
                return (found, false);
            }
            seen = newest;
        }
    }

    /// Scans all volumes, and keeps the first `limit` whose `key` is greater than `after`.
    fn list_by_value<K: Ord>(
        &self,
        query: &ListQuery,
        after: Option<K>,
        key: impl Fn((u64, Arc<str>)) -> K,
    ) -> (Vec<VolumeInfo>, bool) {
        let mut first: BTreeMap<K, VolumeInfo> = BTreeMap::new();
        let mut more = false;
        let mut seen = VolumeId(0);
        loop {
            let mut scanned = 0;
            {
                let state = self.shard.state.read();
                let volumes = state.metadata.volumes.created_after(seen);
                for volume in volumes.take(SCANNED_PER_LOCK) {
                    scanned += 1;
                    seen = volume.id;
                    if !query.matches(volume) {
                        continue;
                    }
                    let key = key((self.sort_value(query.order, volume), Arc::clone(&volume.name)));
                    let is_after_cursor = after.as_ref().is_none_or(|after| key > *after);
                    let is_full = first.len() == query.limit;
                    let is_last = first.last_key_value().is_some_and(|(last, _)| key > *last);
                    if !is_after_cursor {
                        continue;
                    }
                    more |= is_full;
                    if !(is_full && is_last) {
                        first.insert(key, volume.clone());
                    }
                    if first.len() > query.limit {
                        first.pop_last();
                    }
                }
            }
            if scanned < SCANNED_PER_LOCK {
                return (first.into_values().collect(), more);
            }
        }
    }
}

/// Whether the range is empty or reversed. `BTreeMap::range` panics on a reversed range.
fn is_empty(first: Bound<&str>, last: Bound<&str>) -> bool {
    match (first, last) {
        (Bound::Included(first), Bound::Excluded(last)) => first >= last,
        (Bound::Excluded(first), Bound::Excluded(last)) => first >= last,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_end() {
        assert_eq!(end_of_prefix("ab").as_deref(), Some("ac"));
        assert_eq!(end_of_prefix(""), None);
        assert_eq!(end_of_prefix("a\u{10ffff}").as_deref(), Some("b"));
        assert_eq!(end_of_prefix("\u{d7ff}").as_deref(), Some("\u{e000}"));
        assert_eq!(end_of_prefix("\u{10ffff}"), None);
    }
}
