//! Maps the index of each retained entry to its location in the node's log.

use std::collections::VecDeque;

use nbd_log::log::LogPosition;
use nbd_model::LogIndex;
use nbd_store::EntryLocation;

use crate::limits::KEPT_ENTRIES_MAX;

/// The position just after the entry's data.
const fn end(location: &EntryLocation) -> LogPosition {
    location.position.plus(location.len as u64)
}

/// The locations of one group's durable, retained entries. Indexes are consecutive.
#[derive(Debug)]
pub(crate) struct EntryLocations {
    entries: VecDeque<EntryLocation>,
    /// The end of the newest known data of this group.
    written: LogPosition,
}

impl EntryLocations {
    /// Starts with the locations that recovery found.
    pub(crate) fn new(entries: Vec<EntryLocation>) -> Self {
        let written = entries.iter().map(end).max().unwrap_or(LogPosition(0));
        Self { entries: entries.into(), written }
    }

    /// Records newly durable entries. Each replaces all older entries at its index and above.
    pub(crate) fn persisted(&mut self, locations: Vec<EntryLocation>) {
        for location in locations {
            while self.entries.back().is_some_and(|last| last.index >= location.index) {
                self.entries.pop_back();
            }
            let follows =
                self.entries.back().is_none_or(|last| last.index.next() == location.index);
            assert!(follows, "entry {} leaves a gap in the log", location.index);
            self.written = self.written.max(end(&location));
            self.entries.push_back(location);
        }
    }

    /// Updates the locations of relocated entries, except those that were superseded meanwhile.
    pub(crate) fn copied(&mut self, copies: Vec<EntryLocation>) {
        for copy in copies {
            self.written = self.written.max(end(&copy));
            if let Some(location) = self.get_mut(copy.index)
                && location.term == copy.term
            {
                *location = copy;
            }
        }
    }

    /// The entries above `index`.
    pub(crate) fn above(&self, index: LogIndex) -> impl Iterator<Item = EntryLocation> {
        let first = self.entries.partition_point(|location| location.index <= index);
        self.entries.range(first..).copied()
    }

    /// The lowest position of the entries above `index`. If there are none, a lower bound for the
    /// position of the next entry.
    pub(crate) fn first_position_above(&self, index: LogIndex) -> LogPosition {
        self.above(index).map(|location| location.position).min().unwrap_or(self.written)
    }

    fn get_mut(&mut self, index: LogIndex) -> Option<&mut EntryLocation> {
        let first = self.entries.front()?.index;
        let nth = usize::try_from(index.0.checked_sub(first.0)?).ok()?;
        self.entries.get_mut(nth)
    }

    pub(crate) fn get(&self, index: LogIndex) -> Option<EntryLocation> {
        let first = self.entries.front()?.index;
        let nth = usize::try_from(index.0.checked_sub(first.0)?).ok()?;
        self.entries.get(nth).copied()
    }

    /// The locations of `first..=last`, limited to `bytes_max` of data but at least one entry.
    /// Empty if one of these entries is not retained.
    pub(crate) fn range(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: u64,
    ) -> Vec<EntryLocation> {
        let mut bytes = 0;
        let mut locations = Vec::new();
        let mut index = first;
        while index <= last {
            let Some(location) = self.get(index) else { return Vec::new() };
            bytes += location.len as u64;
            if bytes > bytes_max && !locations.is_empty() {
                break;
            }
            locations.push(location);
            index = index.next();
        }
        locations
    }

    /// The index above which entries should be retained; never above `covered`.
    ///
    /// Retains the last `bytes` of the log, and the entries above `needed_above` for a follower.
    /// [`KEPT_ENTRIES_MAX`] limits both.
    pub(crate) fn keep_above(
        &self,
        covered: LogIndex,
        bytes: u64,
        needed_above: Option<LogIndex>,
    ) -> LogIndex {
        let from = LogPosition(self.written.0.saturating_sub(bytes));
        let needed_above = needed_above.unwrap_or(LogIndex(u64::MAX));
        let is_old =
            |location: &EntryLocation| location.position < from && location.index <= needed_above;
        let old = self.entries.partition_point(is_old);
        let old = old.max(self.entries.len().saturating_sub(KEPT_ENTRIES_MAX));
        let first = self.entries.get(old).or_else(|| self.entries.back());
        first.map_or(covered, |first| LogIndex(first.index.0 - 1).min(covered))
    }

    /// Forgets entries up to `index`.
    pub(crate) fn forget_through(&mut self, index: LogIndex) {
        while self.entries.pop_front_if(|location| location.index <= index).is_some() {}
    }

    /// Drops all entries, because the log restarts after a snapshot.
    pub(crate) fn clear(&mut self) {
        self.entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use nbd_log::log::EntryKind;
    use nbd_model::Term;

    use super::*;

    fn location(index: u64, term: u64, position: u64) -> EntryLocation {
        EntryLocation {
            index: LogIndex(index),
            term: Term(term),
            kind: EntryKind::Command,
            position: LogPosition(position),
            len: 100,
            crc: 0,
        }
    }

    #[test]
    fn a_new_entry_replaces_its_index_and_all_later_ones() {
        let mut locations =
            EntryLocations::new((1..=5).map(|n| location(n, 1, n * 1000)).collect());
        locations.persisted(vec![location(3, 2, 9000), location(4, 2, 9100)]);
        assert_eq!(locations.get(LogIndex(3)), Some(location(3, 2, 9000)));
        assert_eq!(locations.get(LogIndex(5)), None);
        assert_eq!(locations.range(LogIndex(2), LogIndex(4), 200).len(), 2);
        assert_eq!(locations.range(LogIndex(2), LogIndex(4), 1).len(), 1);
        assert!(locations.range(LogIndex(2), LogIndex(5), 1000).is_empty());
    }

    #[test]
    fn copies_replace_their_originals() {
        let mut locations =
            EntryLocations::new((1..=5).map(|n| location(n, 1, n * 1000)).collect());
        assert_eq!(locations.first_position_above(LogIndex(3)), LogPosition(4000));
        // Entry 5 is superseded while its copy is in flight.
        locations.persisted(vec![location(5, 2, 8000)]);
        locations.copied(vec![location(4, 1, 9000), location(5, 1, 9100)]);
        let above: Vec<_> = locations.above(LogIndex(3)).collect();
        assert_eq!(above, [location(4, 1, 9000), location(5, 2, 8000)]);
        assert_eq!(locations.first_position_above(LogIndex(3)), LogPosition(8000));
        assert_eq!(
            locations.first_position_above(LogIndex(5)),
            LogPosition(9200),
            "after the last entry"
        );
    }

    #[test]
    fn entries_beyond_the_retention_limit_are_dropped() {
        let mut locations =
            EntryLocations::new((1..=10).map(|n| location(n, 1, n * 1000)).collect());
        assert_eq!(locations.keep_above(LogIndex(10), 1 << 20, None), LogIndex(0));
        // The last 3500 bytes are those from 6600 on.
        assert_eq!(locations.keep_above(LogIndex(10), 3500, None), LogIndex(6));
        assert_eq!(locations.keep_above(LogIndex(4), 3500, None), LogIndex(4), "not covered yet");
        assert_eq!(locations.keep_above(LogIndex(10), 0, None), LogIndex(9), "the newest stays");
        assert_eq!(locations.keep_above(LogIndex(10), 3500, Some(LogIndex(3))), LogIndex(3));
        assert_eq!(locations.keep_above(LogIndex(10), 3500, Some(LogIndex(8))), LogIndex(6));
        locations.forget_through(LogIndex(6));
        assert_eq!(locations.get(LogIndex(6)), None);
        assert_eq!(locations.keep_above(LogIndex(10), 1 << 20, None), LogIndex(6));
    }
}
