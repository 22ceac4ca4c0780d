//! Keeps the latest log lines of the process in memory, for support bundles.
//!
//! Warnings and errors have a buffer of their own, so that many attaching clients cannot displace
//! them. Debug lines and audit lines are not kept, because they quote requests.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tracing::{Level, Metadata};

/// Capacity of each of the two buffers.
const LINES_MAX: usize = 500;

/// Longer lines are cut. Both buffers together thus hold at most 1 MB.
const LINE_BYTES_MAX: usize = 1000;

static RECENT: Mutex<RecentLog> = Mutex::new(RecentLog::new());

/// The kept lines, oldest first, without colours and line breaks.
#[must_use]
pub fn lines() -> Vec<String> {
    RECENT.lock().lines()
}

/// The buffer that keeps a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Buffer {
    Warnings,
    Information,
}

impl Buffer {
    pub(crate) fn of(event: &Metadata<'_>) -> Option<Self> {
        match *event.level() {
            _ if event.target() == "audit" => None,
            Level::ERROR | Level::WARN => Some(Self::Warnings),
            Level::INFO => Some(Self::Information),
            _ => None,
        }
    }

    pub(crate) fn keep(self, line: &[u8]) {
        let line = plain(line);
        RECENT.lock().push(self, line);
    }
}

struct RecentLog {
    /// Each line has a serial number, which restores the order across the buffers.
    buffers: [VecDeque<(u64, String)>; 2],
    next: u64,
}

impl RecentLog {
    const fn new() -> Self {
        Self { buffers: [VecDeque::new(), VecDeque::new()], next: 0 }
    }

    fn push(&mut self, buffer: Buffer, line: String) {
        let buffer = &mut self.buffers[buffer as usize];
        if buffer.len() == LINES_MAX {
            buffer.pop_front();
        }
        buffer.push_back((self.next, line));
        self.next += 1;
    }

    fn lines(&self) -> Vec<String> {
        let [mut one, mut other] = [0, 1].map(|index| self.buffers[index].iter().peekable());
        let mut lines = Vec::new();
        loop {
            let bound = other.peek().map_or(u64::MAX, |(number, _)| *number);
            match one.next_if(|(number, _)| *number < bound).or_else(|| other.next()) {
                Some((_, line)) => lines.push(line.clone()),
                None => return lines,
            }
        }
    }
}

/// Removes colours and control characters, and cuts the line.
fn plain(line: &[u8]) -> String {
    let (mut text, mut in_colour) = (String::new(), false);
    for c in String::from_utf8_lossy(line).trim_end().chars() {
        match c {
            '\x1b' => in_colour = true,
            _ if in_colour => in_colour = c != 'm',
            _ if text.len() + c.len_utf8() > LINE_BYTES_MAX => break,
            _ => text.push(if c.is_control() { ' ' } else { c }),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn information_does_not_displace_warnings() {
        let mut log = RecentLog::new();
        log.push(Buffer::Warnings, "first".to_owned());
        (0..2 * LINES_MAX).for_each(|number| log.push(Buffer::Information, number.to_string()));
        log.push(Buffer::Warnings, "last".to_owned());
        let lines = log.lines();
        assert_eq!(lines.len(), LINES_MAX + 2);
        assert_eq!(lines[..2], ["first", "500"]);
        assert_eq!(lines[LINES_MAX..], ["999", "last"]);
    }

    #[test]
    fn debug_lines_and_audit_lines_are_not_kept() {
        let logger = tracing_subscriber::fmt().with_max_level(Level::DEBUG);
        let logger = logger.with_writer(crate::stderr::LogOutput).finish();
        tracing::subscriber::with_default(logger, || {
            tracing::debug!("marked details");
            tracing::info!(target: "audit", "marked request");
            tracing::warn!("marked trouble");
        });
        let kept: Vec<_> = lines().into_iter().filter(|line| line.contains("marked ")).collect();
        assert!(matches!(&kept[..], [line] if line.ends_with("marked trouble")), "{kept:?}");
    }

    #[test]
    fn lines_are_plain_and_short() {
        assert_eq!(plain(b"\x1b[33m WARN\x1b[0m a\nb\xff\n"), " WARN a b\u{fffd}");
        assert_eq!(plain("\u{20ac}".repeat(1000).as_bytes()).len(), 999);
    }
}
