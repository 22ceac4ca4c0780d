//! Tells sequential reads from random ones, and decides when to read ahead.
//!
//! A stream is a row of nearby reads. When it enters its last window, the next one is due. Windows
//! grow with the bytes that the stream has read, so a short stream wastes little.

use std::collections::VecDeque;
use std::ops::Range;

use crate::limits::{SEQUENTIAL_BYTES_MIN, STREAMS_MAX, WINDOW_BYTES_MAX};

/// The streams of one reader.
#[derive(Debug, Default)]
pub(super) struct Streams {
    /// The stream of the latest read is first.
    recent: VecDeque<Stream>,
    /// A new stream counts as having read this many bytes.
    credit: u64,
}

/// A step of read-ahead.
pub(super) struct Window {
    pub(super) stream: u64,
    pub(super) start: u64,
    /// How many stored bytes the stream has earned.
    pub(super) bytes: u64,
}

#[derive(Debug)]
struct Stream {
    id: u64,
    read_bytes: u64,
    /// The offsets of the last three windows, oldest first. Late reads may still need the oldest.
    windows: [u64; 3],
    /// The end of all reads and windows.
    end: u64,
}

impl Streams {
    /// Gives each stream the largest window at once.
    pub(super) fn eager() -> Self {
        Self { recent: VecDeque::new(), credit: WINDOW_BYTES_MAX }
    }

    /// Assigns a read to a stream. Returns the window that this makes due.
    pub(super) fn record(&mut self, read: Range<u64>) -> Option<Window> {
        let position = self.recent.iter().position(|stream| stream.is_near(&read));
        let mut stream = position.and_then(|at| self.recent.remove(at)).unwrap_or_else(|| Stream {
            id: rand::random(),
            read_bytes: self.credit,
            windows: [read.start; 3],
            end: read.start,
        });
        let due = stream.read_bytes >= SEQUENTIAL_BYTES_MIN && read.end > stream.windows[2];
        let start = stream.end.max(read.start);
        let window = Window { stream: stream.id, start, bytes: 2 * stream.read_bytes };
        stream.read_bytes = WINDOW_BYTES_MAX.min(stream.read_bytes + (read.end - read.start));
        stream.end = stream.end.max(read.end);
        self.recent.push_front(stream);
        self.recent.truncate(STREAMS_MAX);
        due.then_some(window)
    }

    /// Notes the range that the window of the latest read covers.
    pub(super) fn advance(&mut self, window: Range<u64>) {
        if let Some(stream) = self.recent.front_mut() {
            stream.windows = [stream.windows[1], stream.windows[2], window.start];
            stream.end = stream.end.max(window.end);
        }
    }
}

impl Stream {
    /// Concurrent reads overtake each other, so a stream tolerates as much distance as it has read.
    fn is_near(&self, read: &Range<u64>) -> bool {
        let slack = self.read_bytes;
        self.windows[0] <= read.end + slack && read.start <= self.end + slack
    }
}
