//! The event queue.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::time::{Nanos, SimTime};

/// Events ordered by time. Events with the same time keep their insertion order.
#[derive(Debug)]
pub struct Schedule<E> {
    now: SimTime,
    scheduled: u64,
    heap: BinaryHeap<Reverse<Item<E>>>,
}

#[derive(Debug)]
struct Item<E> {
    at: SimTime,
    sequence: u64,
    event: E,
}

impl<E> PartialEq for Item<E> {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
    }
}

impl<E> Eq for Item<E> {}

impl<E> PartialOrd for Item<E> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for Item<E> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.sequence).cmp(&(other.at, other.sequence))
    }
}

impl<E> Default for Schedule<E> {
    fn default() -> Self {
        Self { now: SimTime::default(), scheduled: 0, heap: BinaryHeap::new() }
    }
}

impl<E> Schedule<E> {
    /// The time of the last event taken.
    #[must_use]
    pub const fn now(&self) -> SimTime {
        self.now
    }

    /// Schedules an event for `span` from now.
    pub fn after(&mut self, span: Nanos, event: E) {
        self.scheduled += 1;
        let item = Item { at: self.now.plus(span), sequence: self.scheduled, event };
        self.heap.push(Reverse(item));
    }

    /// Takes the next event if it is due before `end`, and advances the clock to its time.
    pub fn next_before(&mut self, end: SimTime) -> Option<E> {
        if self.heap.peek().is_none_or(|Reverse(item)| item.at >= end) {
            return None;
        }
        let Reverse(item) = self.heap.pop()?;
        self.now = item.at;
        Some(item.event)
    }

    /// Number of events ever scheduled.
    #[must_use]
    pub const fn scheduled(&self) -> u64 {
        self.scheduled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_by_insertion() {
        let mut schedule = Schedule::default();
        schedule.after(5, 'c');
        schedule.after(3, 'a');
        schedule.after(3, 'b');
        let mut taken = String::new();
        while let Some(event) = schedule.next_before(SimTime(6)) {
            taken.push(event);
            if event == 'a' {
                schedule.after(0, 'd');
                schedule.after(10, 'e');
            }
        }
        assert_eq!(taken, "abdc");
        assert_eq!(schedule.now(), SimTime(5));
    }
}
