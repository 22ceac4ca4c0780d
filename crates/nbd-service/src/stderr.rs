//! Writes to standard error without ever failing.
//!
//! `eprintln!` panics if the log partition is full or the reader of a pipe has ended. A lost log
//! line must not end a service, so this module drops and counts such lines.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

use crate::recent_log::Buffer;

static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// Prints `line` and a line break, or counts the line as dropped.
pub fn print_line(line: &str) {
    print(format!("{line}\n").as_bytes());
}

/// The number of lines that this process could not write.
pub(crate) fn dropped_lines() -> u64 {
    DROPPED_LINES.load(Ordering::Relaxed)
}

fn print(line: &[u8]) {
    if io::stderr().write_all(line).is_err() {
        DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
    }
}

/// The destination of log events.
pub(crate) struct LogOutput;

impl MakeWriter<'_> for LogOutput {
    type Writer = LogWriter;

    fn make_writer(&self) -> LogWriter {
        LogWriter(None)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> LogWriter {
        LogWriter(Buffer::of(event))
    }
}

/// Prints one event, and keeps it in the given buffer. The logger passes the event in one write.
pub(crate) struct LogWriter(Option<Buffer>);

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(buffer) = self.0 {
            buffer.keep(line);
        }
        print(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
