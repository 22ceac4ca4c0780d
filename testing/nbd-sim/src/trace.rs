//! The event trace of a run: a hash that checks determinism, and optional text.

use std::fmt::Debug;
use std::hash::{Hash, Hasher};

use crate::time::SimTime;

/// Maximum number of text lines to keep.
const LINES_MAX: usize = 400_000;

/// Hashes every event, and keeps events as text if requested.
#[derive(Debug)]
pub struct Trace {
    hasher: Fnv,
    events: u64,
    lines: Option<Vec<String>>,
}

/// Fowler-Noll-Vo hash. Unlike the standard library's hasher, it is stable across runs.
#[derive(Debug)]
struct Fnv(u64);

impl Hasher for Fnv {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }

    fn write_u64(&mut self, value: u64) {
        // Hash a whole word at a time, so that tracing does not dominate the run time.
        self.0 = (self.0 ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }
}

impl Trace {
    /// An empty trace; `with_text` keeps its events to be printed.
    #[must_use]
    pub fn new(with_text: bool) -> Self {
        let lines = with_text.then(Vec::new);
        Self { hasher: Fnv(0xcbf2_9ce4_8422_2325), events: 0, lines }
    }

    pub fn record<E: Hash + Debug>(&mut self, now: SimTime, event: &E) {
        self.events += 1;
        self.hasher.write_u64(now.0);
        event.hash(&mut self.hasher);
        if let Some(lines) = &mut self.lines
            && lines.len() < LINES_MAX
        {
            lines.push(format!("{now} {event:?}"));
        }
    }

    /// Hash of all events so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.hasher.finish()
    }

    /// Number of events so far.
    #[must_use]
    pub const fn events(&self) -> u64 {
        self.events
    }

    /// The events as text, if kept.
    #[must_use]
    pub fn lines(&self) -> &[String] {
        self.lines.as_deref().unwrap_or_default()
    }
}
