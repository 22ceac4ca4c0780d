//! Records how long the writes of the log take, so that the control API can name a slow disk.
//!
//! A fast write costs a few relaxed stores. Only a long write takes the lock.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nbd_rpc::v1;
use parking_lot::Mutex;

use crate::limits::{LONG_WRITE, LONG_WRITES_MAX};

/// The value of `pending_since_ms` between two writes.
const IDLE: u64 = u64::MAX;

/// Only the log thread records. Times are milliseconds since `origin`.
#[derive(Debug)]
pub struct WriteTimes {
    origin: Instant,
    pending_since_ms: AtomicU64,
    /// The number of writes that have ended.
    count: AtomicU64,
    long: Mutex<VecDeque<LongWrite>>,
}

#[derive(Debug)]
struct LongWrite {
    /// The value of `count` after this write.
    number: u64,
    ended: Instant,
    took: Duration,
    bytes: usize,
}

pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl WriteTimes {
    pub(crate) fn new() -> Self {
        let (pending_since_ms, count) = (AtomicU64::new(IDLE), AtomicU64::new(0));
        Self { origin: Instant::now(), pending_since_ms, count, long: Mutex::default() }
    }

    pub(crate) fn begin(&self, now: Instant) {
        self.pending_since_ms.store(millis(now - self.origin), Ordering::Relaxed);
    }

    /// Ends the write that began at `began`. Calls `bytes` only for a long write.
    pub(crate) fn end(&self, began: Instant, ended: Instant, bytes: &dyn Fn() -> usize) {
        self.pending_since_ms.store(IDLE, Ordering::Relaxed);
        let (number, took) = (self.count.load(Ordering::Relaxed) + 1, ended - began);
        self.count.store(number, Ordering::Relaxed);
        if took >= LONG_WRITE {
            let mut long = self.long.lock();
            if long.len() == LONG_WRITES_MAX {
                long.pop_front();
            }
            long.push_back(LongWrite { number, ended, took, bytes: bytes() });
        }
    }

    /// How long the current write has been running. Zero if there is none.
    pub fn pending(&self) -> Duration {
        // The clock is read first, so that a pause of this thread does not count as a long write.
        let now = millis(self.origin.elapsed());
        Duration::from_millis(now.saturating_sub(self.pending_since_ms.load(Ordering::Relaxed)))
    }

    /// The latest long writes, oldest first.
    pub fn long_writes(&self) -> Vec<v1::LongWrite> {
        let count = self.count.load(Ordering::Relaxed);
        let to_wire = |write: &LongWrite| v1::LongWrite {
            took_ms: millis(write.took),
            bytes: write.bytes as u64,
            age_ms: millis(write.ended.elapsed()),
            later_writes: count.saturating_sub(write.number),
        };
        self.long.lock().iter().map(to_wire).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_long_writes_are_kept() {
        let times = WriteTimes::new();
        let now = Instant::now();
        for bytes in 0..100 {
            times.end(now, now + LONG_WRITE, &|| bytes);
            times.end(now, now + LONG_WRITE / 2, &|| unreachable!("the write is fast"));
        }
        let long = times.long_writes();
        assert_eq!(long.len(), LONG_WRITES_MAX);
        let last = long[LONG_WRITES_MAX - 1];
        assert_eq!((last.took_ms, last.bytes, last.later_writes), (100, 99, 1));
        assert_eq!(times.pending(), Duration::ZERO);
    }
}
