//! Shows the progress of an operation on standard error. A terminal gets one line that is redrawn.
//! Other outputs get occasional new lines.

use std::io::{self, IsTerminal as _, Write as _};

use indicatif::ProgressBar;
use nbd_api::operation::ProgressUnit;
use nbd_api::{Operation, OperationKind, Progress};

use super::terminal;
use crate::human;

/// Width of the bar.
const BAR: usize = 20;

/// Without a terminal, a line is printed after each step of this many percent.
const STEP: u64 = 10;

/// The progress line of one operation. The line stays visible after the drop.
#[derive(Debug)]
pub(crate) struct ProgressLine {
    at_terminal: bool,
    /// The message and step that were printed last. Unused on a terminal.
    last: Option<(String, u64)>,
    /// The line on the terminal, while it is visible.
    bar: Option<ProgressBar>,
}

impl ProgressLine {
    pub(crate) fn new() -> Self {
        Self { at_terminal: io::stderr().is_terminal(), last: None, bar: None }
    }

    /// Shows the current state. Ignores write errors.
    pub(crate) fn show(&mut self, operation: &Operation) {
        if self.at_terminal {
            self.bar.get_or_insert_with(terminal::progress_bar).set_message(line(operation));
            return;
        }
        let step = operation.progress.map_or(0, |progress| percent(&progress) / STEP);
        let now = match operation.kind {
            // Its message counts the bytes, and would fill a log.
            OperationKind::Backup => (operation.message.replace(char::is_numeric, ""), step),
            _ => (operation.message.clone(), step),
        };
        if self.last.as_ref() != Some(&now) {
            self.last = Some(now);
            let _ = writeln!(io::stderr(), "{}", line(operation));
        }
    }

    /// Replaces the progress line with a permanent message.
    pub(crate) fn print_line(&mut self, text: &str) {
        self.bar = None;
        // Progress output is best effort.
        let _ = writeln!(io::stderr(), "{text}");
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.abandon();
            let _ = writeln!(io::stderr());
        }
    }
}

fn line(operation: &Operation) -> String {
    let (id, message) = (human::visible(&operation.id), human::visible(&operation.message));
    match &operation.progress {
        None => format!("{id}: {message}"),
        Some(progress) => {
            let percent = percent(progress);
            let filled = BAR * usize::try_from(percent).unwrap_or(0) / 100;
            let bar = format!("{}{}", "#".repeat(filled), ".".repeat(BAR - filled));
            format!("{id}: [{bar}] {percent:>3}%  {}  {message}", counts(progress))
        }
    }
}

/// `1.2GiB of 3GiB, 35s left`.
pub(crate) fn counts(progress: &Progress) -> String {
    let Progress { done, total, unit, seconds_left } = progress;
    let counts = match unit {
        ProgressUnit::Bytes => format!("{} of {}", human::amount(*done), human::amount(*total)),
        ProgressUnit::Shards => format!("{done} of {}", human::counted(*total, "shard")),
        ProgressUnit::Volumes => format!("{done} of {}", human::counted(*total, "volume")),
    };
    match seconds_left {
        Some(left) => format!("{counts}, {} left", human::seconds(*left)),
        None => counts,
    }
}

/// Rounds down, so 100 means complete.
fn percent(progress: &Progress) -> u64 {
    let (done, total) = (u128::from(progress.done), u128::from(progress.total));
    let percent = (done * 100).checked_div(total).unwrap_or(100);
    u64::try_from(percent.min(100)).unwrap_or(100)
}

#[cfg(test)]
mod tests {
    use nbd_api::OperationState;

    use super::*;

    fn operation(progress: Option<Progress>) -> Operation {
        Operation {
            id: "replace-0-2-4".to_owned(),
            kind: OperationKind::Replace,
            state: OperationState::Running,
            message: "fetching".to_owned(),
            shard: Some(0),
            node: None,
            progress,
            cancellable: true,
            reason: None,
        }
    }

    #[test]
    fn the_line_shows_the_progress() {
        let (unit, seconds_left) = (ProgressUnit::Bytes, Some(35));
        let progress = Progress { done: 1 << 30, total: 4 << 30, unit, seconds_left };
        assert_eq!(
            line(&operation(Some(progress))),
            "replace-0-2-4: [#####...............]  25%  1GiB of 4GiB, 35s left  fetching"
        );
        assert_eq!(line(&operation(None)), "replace-0-2-4: fetching");
    }

    #[test]
    fn percent_handles_edge_cases() {
        let progress =
            |done, total| Progress { done, total, unit: ProgressUnit::Shards, seconds_left: None };
        assert_eq!(percent(&progress(0, 0)), 100);
        assert_eq!(percent(&progress(999, 1000)), 99);
        assert_eq!(percent(&progress(u64::MAX, 1)), 100);
    }
}
