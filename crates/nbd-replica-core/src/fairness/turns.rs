//! A queue in which senders take turns: deficit round robin.

use std::collections::{BTreeMap, VecDeque};

use crate::limits::TURN_BYTES;

/// All senders with queued items get equal bytes. Each sender's items keep their order.
#[derive(Debug)]
pub(crate) struct Turns<K, T> {
    /// No lane is empty.
    lanes: BTreeMap<K, Lane<T>>,
    /// The keys of `lanes`. The first one has the turn.
    round: VecDeque<K>,
    len: usize,
}

#[derive(Debug)]
struct Lane<T> {
    /// The bytes that the sender may still send in its turn.
    deficit: u64,
    items: VecDeque<(u64, T)>,
}

impl<K, T> Default for Turns<K, T> {
    fn default() -> Self {
        Self { lanes: BTreeMap::new(), round: VecDeque::new(), len: 0 }
    }
}

impl<K: Ord + Copy, T> Turns<K, T> {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn has(&self, sender: K) -> bool {
        self.lanes.contains_key(&sender)
    }

    pub(crate) fn push(&mut self, sender: K, bytes: u64, item: T) {
        let lane = self.lanes.entry(sender).or_insert_with(|| {
            self.round.push_back(sender);
            Lane { deficit: TURN_BYTES, items: VecDeque::new() }
        });
        lane.items.push_back((bytes, item));
        self.len += 1;
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        self.pop_if(|_| true)
    }

    /// Takes the item whose turn it is, if it `fits`. Otherwise the item keeps its turn.
    pub(crate) fn pop_if(&mut self, fits: impl FnOnce(&T) -> bool) -> Option<T> {
        loop {
            let sender = *self.round.front()?;
            let lane = self.lanes.get_mut(&sender)?;
            let (bytes, item) = lane.items.front()?;
            if *bytes > lane.deficit && self.round.len() > 1 {
                lane.deficit += TURN_BYTES;
                self.round.rotate_left(1);
                continue;
            }
            if !fits(item) {
                return None;
            }
            let (bytes, item) = lane.items.pop_front()?;
            lane.deficit = lane.deficit.saturating_sub(bytes);
            if lane.items.is_empty() {
                self.lanes.remove(&sender);
                self.round.pop_front();
            }
            self.len -= 1;
            return Some(item);
        }
    }

    /// Takes the items of `sender` that match, out of turn.
    pub(crate) fn remove(&mut self, sender: K, matches: impl Fn(&T) -> bool) -> Vec<T> {
        let Some(lane) = self.lanes.get_mut(&sender) else { return Vec::new() };
        let (removed, kept): (VecDeque<_>, _) =
            lane.items.drain(..).partition(|(_, item)| matches(item));
        lane.items = kept;
        if lane.items.is_empty() {
            self.lanes.remove(&sender);
            self.round.retain(|other| *other != sender);
        }
        self.len -= removed.len();
        removed.into_iter().map(|(_, item)| item).collect()
    }

    /// Takes all items, in turns.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = T> {
        std::iter::from_fn(|| self.pop())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn senders_get_equal_bytes_and_keep_their_order() {
        let (mut turns, sizes) = (Turns::default(), [1 << 20, 4096, 100_000]);
        for (sender, bytes) in sizes.into_iter().enumerate() {
            (0..(16 << 20) / bytes).for_each(|n| turns.push(sender, bytes, (sender, n * bytes)));
        }
        let mut sent = [0; 3];
        for (sender, offset) in turns.drain() {
            assert_eq!(offset, sent[sender]);
            sent[sender] += sizes[sender];
            let gap = sent.iter().max().unwrap() - sent.iter().min().unwrap();
            assert!(gap <= (1 << 20) + TURN_BYTES, "{sent:?}");
        }
        assert!(turns.is_empty());
    }

    #[test]
    fn a_small_item_passes_a_backlog_and_removed_items_leave_no_gap() {
        let mut turns = Turns::default();
        (0..4).for_each(|n| turns.push('a', 1 << 20, n));
        turns.push('b', 4096, 10);
        turns.push('c', 4096, 20);
        assert_eq!(turns.pop_if(|_| false), None);
        assert_eq!(turns.pop(), Some(10));
        assert_eq!(turns.remove('c', |_| true), [20]);
        assert_eq!(turns.remove('a', |n| n % 2 == 0), [0, 2]);
        assert_eq!((turns.len(), Vec::from_iter(turns.drain())), (2, vec![1, 3]));
    }
}
