//! Where each term begins in the applied log of a replica.
//!
//! Raft takes entries with the same index and term for equal. That fails once a replica has
//! forgotten votes or entries, for example because its directory is an old copy. The group can then
//! commit other entries in the place of lost ones, and one term can have two leaders.
//!
//! A [`Timeline`] reveals this, also after the log is gone. Two histories part where a leader
//! begins its term. They then differ in the index of this beginning, or in the term's second entry,
//! which has a random number. A timeline may have gaps, because it only states facts about
//! committed entries. Timelines of one history thus never conflict.
//!
//! ```text
//! | last index u64 | last term u64 |, then each term, oldest first:
//! | term u64 | first index u64 | previous term u64 | fingerprint u32, or 0 |
//! ```

use std::collections::VecDeque;

use crate::checksum::crc32c;
use crate::command::COMMAND_HEADER_BYTES;
use crate::ids::{LogIndex, Term};
use crate::input::Input;
use crate::limits::{TERM_JUMP_MIN, TIMELINE_TERMS_MAX};

/// The latest terms of an applied log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timeline {
    /// The index and the term of the last entry.
    last: (LogIndex, Term),
    /// Oldest first.
    starts: VecDeque<TermStart>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TermStart {
    term: Term,
    first: LogIndex,
    /// The term of the entry before `first`.
    previous: Term,
    /// A checksum of the term's second entry, or 0 if it is unknown. The first entry is empty.
    fingerprint: u32,
}

impl Timeline {
    /// Records the entry that follows the last one.
    pub fn push(&mut self, term: Term, commands: &[u8]) {
        let (index, previous) = (self.last.0.next(), self.last.1);
        self.last = (index, term);
        if term != previous {
            if self.starts.len() == TIMELINE_TERMS_MAX {
                self.starts.pop_front();
            }
            self.starts.push_back(TermStart { term, first: index, previous, fingerprint: 0 });
        } else if let Some(start) = self.starts.back_mut()
            && start.first.next() == index
        {
            let header = &commands[..commands.len().min(COMMAND_HEADER_BYTES)];
            start.fingerprint = crc32c(header).max(1);
        }
    }

    /// Makes this entry the last one. Later entries are forgotten, and skipped ones leave a gap.
    pub fn end_at(&mut self, index: LogIndex, term: Term) {
        self.last = (index, term);
        self.starts.retain(|start| start.first <= index);
        if let Some(start) = self.starts.back_mut().filter(|start| start.first == index) {
            start.fingerprint = 0;
        }
    }

    /// The last term about which further entries add nothing to the timeline.
    #[must_use]
    pub fn settled(&self) -> Term {
        let is_open = |start: &&TermStart| start.first == self.last.0;
        self.starts.back().filter(is_open).map_or(self.last.1, |start| start.previous)
    }

    /// Whether both timelines know the same beginnings of terms, wherever they end.
    #[must_use]
    pub fn has_same_terms(&self, other: &Self) -> bool {
        self.starts == other.starts
    }

    /// Whether the two replicas have applied different entries at some index.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        // Terms never fall within one log, and an index has one term.
        let mut entries: Vec<_> = self.entries().chain(other.entries()).collect();
        entries.sort_unstable();
        let is_impossible = |&[(index, term), (next_index, next_term)]: &[_; 2]| {
            term > next_term || (index == next_index && term != next_term)
        };
        let has_other_leader = |own: &TermStart| {
            let mut theirs = other.starts.iter().filter(|it| it.term == own.term);
            theirs.any(|it| it.fingerprint != 0 && it.fingerprint != own.fingerprint)
        };
        entries.array_windows().any(is_impossible)
            || self.starts.iter().filter(|own| own.fingerprint != 0).any(has_other_leader)
    }

    /// Whether the log ends with a jump of the term, followed by nothing but the empty first
    /// entries of terms. No leader has then ended the sessions yet; see [`TERM_JUMP_MIN`].
    #[must_use]
    pub fn ends_with_jump(&self) -> bool {
        let indexes = (0..=self.last.0.0).rev().map(LogIndex);
        let starts = self.starts.iter().rev().zip(indexes);
        let mut empty_terms = starts.take_while(|(start, index)| start.first == *index);
        empty_terms.any(|(start, _)| is_jump(start.previous, start.term))
    }

    /// Like [`Self::ends_with_jump`], but allows for unapplied entries up to `term`.
    #[must_use]
    pub fn may_end_with_jump(&self, term: Term) -> bool {
        is_jump(self.last.1, term) || self.ends_with_jump()
    }

    /// The entries whose term is known.
    fn entries(&self) -> impl Iterator<Item = (LogIndex, Term)> {
        let around = |start: &TermStart| {
            let before = LogIndex(start.first.0.saturating_sub(1));
            [(before, start.previous), (start.first, start.term)]
        };
        self.starts.iter().flat_map(around).chain([self.last])
    }

    /// The form in which replicas store and exchange a timeline.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = [self.last.0.0, self.last.1.0].map(u64::to_le_bytes).concat();
        for TermStart { term, first, previous, fingerprint } in &self.starts {
            bytes.extend([term.0, first.0, previous.0].map(u64::to_le_bytes).as_flattened());
            bytes.extend(fingerprint.to_le_bytes());
        }
        bytes
    }

    /// Returns `None` for malformed bytes.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = Input(bytes);
        let last = (LogIndex(input.u64()?), Term(input.u64()?));
        let mut starts = VecDeque::new();
        while !input.0.is_empty() && starts.len() < TIMELINE_TERMS_MAX {
            let (term, first) = (Term(input.u64()?), LogIndex(input.u64()?));
            let (previous, fingerprint) = (Term(input.u64()?), input.u32()?);
            starts.push_back(TermStart { term, first, previous, fingerprint });
        }
        input.0.is_empty().then_some(Self { last, starts })
    }
}

const fn is_jump(from: Term, to: Term) -> bool {
    to.0.saturating_sub(from.0) >= TERM_JUMP_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The timeline of a log whose entries have these terms. `leader` is the content of each.
    fn timeline(terms: &[u64], leader: u8) -> Timeline {
        let mut timeline = Timeline::default();
        terms.iter().for_each(|term| timeline.push(Term(*term), &[leader]));
        timeline
    }

    #[track_caller]
    fn conflict(one: &Timeline, other: &Timeline) -> bool {
        assert_eq!(one.conflicts_with(other), other.conflicts_with(one));
        one.conflicts_with(other)
    }

    #[test]
    fn parts_of_one_history_never_conflict() {
        let terms = [1, 1, 1, 2, 4, 4, 5, 5, 5, 9];
        for end in 0..=terms.len() {
            let part = timeline(&terms[..end], 1);
            assert!(!conflict(&part, &timeline(&terms, 1)), "{end} entries");
            // A resync skips entries.
            for skipped_to in end.max(1)..=terms.len() {
                let mut resynced = part.clone();
                resynced.end_at(LogIndex(skipped_to as u64), Term(terms[skipped_to - 1]));
                terms[skipped_to..].iter().for_each(|term| resynced.push(Term(*term), &[1]));
                for other in 0..=terms.len() {
                    assert!(!conflict(&resynced, &timeline(&terms[..other], 1)), "{resynced:?}");
                }
            }
        }
    }

    #[test]
    fn histories_conflict_however_far_each_has_grown() {
        let lost = timeline(&[1, 1, 2, 2, 2, 2], 1);
        for other in [&[1, 1, 2, 3][..], &[1, 1, 3], &[1, 2], &[1, 1, 1], &[1, 1, 2, 2, 3, 3, 3, 4]]
        {
            assert!(conflict(&lost, &timeline(other, 1)), "{other:?}");
        }
    }

    #[test]
    fn two_leaders_of_one_term_conflict() {
        let (mut one, mut other) = (timeline(&[1, 1, 2], 1), timeline(&[1, 1, 2], 1));
        one.push(Term(2), b"one");
        assert_eq!((one.settled(), other.settled()), (Term(2), Term(1)));
        assert!(!conflict(&one, &other));
        other.push(Term(2), b"other");
        assert!(conflict(&one, &other));
        other.end_at(LogIndex(3), Term(2));
        assert!(!conflict(&one, &other));
    }

    #[test]
    fn a_jump_counts_until_a_term_has_a_second_entry() {
        let high = 1 + TERM_JUMP_MIN;
        assert!(timeline(&[1, 1], 1).may_end_with_jump(Term(high)));
        assert!(!timeline(&[1, 1], 1).may_end_with_jump(Term(high - 1)));
        assert!(timeline(&[1, 1, high], 1).ends_with_jump());
        assert!(timeline(&[1, 1, high, high + 1], 1).ends_with_jump());
        assert!(!timeline(&[1, 1, high, high], 1).ends_with_jump());
        assert!(!timeline(&[1, 1, high, high, high + 1], 1).ends_with_jump());
        assert!(!timeline(&[1, 2, 3], 1).ends_with_jump());
    }

    #[test]
    fn the_encoding_is_fixed_and_bounded() {
        let short = timeline(&[7, 7], 1);
        let words = [2_u64, 7, 7, 1, 0].map(u64::to_le_bytes).concat();
        assert_eq!(short.encode(), [words, vec![0x52, 0xd0, 0x16, 0xa0]].concat());
        let long = timeline(&Vec::from_iter(1..1000), 1);
        assert_eq!(long.starts.len(), TIMELINE_TERMS_MAX);
        let bytes = long.encode();
        assert_eq!(Timeline::decode(&bytes), Some(long));
        assert_eq!(Timeline::decode(&bytes[1..]), None);
        assert_eq!(Timeline::decode(&[&bytes, &bytes[16..]].concat()), None);
    }
}
