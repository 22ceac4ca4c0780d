//! Shows the progress of a copy: a bar on a terminal, otherwise periodic lines.

use std::io::{IsTerminal as _, Write as _};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;

use super::interrupt::Interrupt;
use crate::human;
use crate::output::terminal;

/// How often the bar is redrawn.
const DRAW_INTERVAL: Duration = Duration::from_millis(200);

/// How often a line is printed when there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The window over which the rate is averaged. A stall becomes visible within this time.
const RATE_WINDOW: Duration = Duration::from_secs(5);

/// The counters and the display of a copy's progress.
#[derive(Debug)]
pub(super) struct Progress {
    mode: Mode,
    /// Total bytes, including zeroes, or 0 if unknown.
    total: AtomicU64,
    /// Completed bytes, including those of earlier runs.
    done: AtomicU64,
    /// Bytes of data that this run has transferred.
    transferred: AtomicU64,
    screen: Mutex<DisplayState>,
    /// The user's request to stop the copy.
    pub(super) interrupt: Interrupt,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Quiet,
    Lines,
    Bar,
}

#[derive(Debug, Default)]
struct DisplayState {
    /// The bar on the terminal, while it is visible.
    bar: Option<ProgressBar>,
    /// Recent pairs of elapsed time and completed bytes, oldest first.
    samples: Vec<(Duration, u64)>,
    started_at: Option<Instant>,
    last_line_at: Option<Instant>,
}

/// A snapshot of the progress.
#[derive(Debug, Clone, Copy)]
struct ProgressSnapshot {
    total: u64,
    done: u64,
    /// Bytes per second, if known.
    rate: Option<f64>,
}

impl Progress {
    pub(super) fn new(quiet: bool) -> Self {
        let mode = match (quiet, std::io::stderr().is_terminal()) {
            (true, _) => Mode::Quiet,
            (false, true) => Mode::Bar,
            (false, false) => Mode::Lines,
        };
        let zero = || AtomicU64::new(0);
        let screen = Mutex::new(DisplayState::default());
        let interrupt = Interrupt::default();
        Self { mode, total: zero(), done: zero(), transferred: zero(), screen, interrupt }
    }

    /// Starts a phase in which `done` of `total` bytes are already complete.
    pub(super) fn begin(&self, total: u64, done: u64) {
        self.set(total, done);
        let mut screen = self.screen();
        *screen = DisplayState { bar: screen.bar.take(), ..DisplayState::default() };
    }

    /// Replaces the counters within a phase.
    pub(super) fn set(&self, total: u64, done: u64) {
        self.total.store(total, Ordering::Relaxed);
        self.done.store(done, Ordering::Relaxed);
    }

    pub(super) fn advance(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn add_transferred(&self, bytes: u64) {
        self.transferred.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Resets the counters for the next of several copies.
    pub(super) fn next_copy(&self) {
        self.transferred.store(0, Ordering::Relaxed);
        self.begin(0, 0);
    }

    /// Bytes of data transferred so far, without zeroes.
    pub(super) fn transferred(&self) -> u64 {
        self.transferred.load(Ordering::Relaxed)
    }

    /// Updates the display periodically. Never returns.
    pub(super) async fn show(&self) {
        if self.mode == Mode::Quiet {
            return std::future::pending().await;
        }
        let mut ticks = tokio::time::interval(DRAW_INTERVAL);
        loop {
            ticks.tick().await;
            self.draw(Instant::now());
        }
    }

    fn draw(&self, now: Instant) {
        let total = self.total.load(Ordering::Relaxed);
        let done = self.done.load(Ordering::Relaxed);
        let mut screen = self.screen();
        let started_at = *screen.started_at.get_or_insert(now);
        let at = now.duration_since(started_at);
        screen.samples.retain(|(sample, _)| at.saturating_sub(*sample) <= RATE_WINDOW);
        screen.samples.push((at, done));
        let (first, before) = screen.samples[0];
        let passed = at.saturating_sub(first).as_secs_f64();
        let rate = (passed > 0.0).then(|| to_f64(done.saturating_sub(before)) / passed);
        let view = ProgressSnapshot { total, done, rate };
        match self.mode {
            Mode::Bar => {
                let (width, _) = terminal::size(std::io::stderr());
                view.draw(screen.bar.get_or_insert_with(terminal::progress_bar), width);
            }
            Mode::Lines
                if now.duration_since(*screen.last_line_at.get_or_insert(now)) >= LINE_INTERVAL =>
            {
                screen.last_line_at = Some(now);
                let _ = writeln!(std::io::stderr(), "{}", view.text());
            }
            Mode::Lines | Mode::Quiet => {}
        }
    }

    /// Prints a message on its own line, unless `--quiet` is set.
    pub(super) fn info(&self, text: &str) {
        if self.mode != Mode::Quiet {
            self.warn(text);
        }
    }

    /// Prints a message on its own line, even with `--quiet`.
    pub(super) fn warn(&self, text: &str) {
        // Clients choose the names of volumes, and images those of their files.
        let text = human::visible(&nbd_rpc::strip_os_error_codes(text));
        let mut screen = self.screen();
        screen.bar = None;
        let _ = writeln!(std::io::stderr(), "{text}");
    }

    /// Erases the bar.
    pub(super) fn clear(&self) {
        self.screen().bar = None;
    }

    fn screen(&self) -> std::sync::MutexGuard<'_, DisplayState> {
        self.screen.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl ProgressSnapshot {
    /// `45 % 460MiB of 1GiB, 210MiB/s, 3 s left`
    fn text(&self) -> String {
        let mut text = match self.total {
            0 => bytes(self.done),
            total => {
                format!("{:>3} % {} of {}", self.percent(), bytes(self.done), human::size(total))
            }
        };
        let Some(rate) = self.rate else { return text };
        text += &format!(", {}/s", bytes(rounded(rate)));
        let left = self.total.saturating_sub(self.done);
        if left > 0 && rate >= 1.0 {
            text += &format!(", {} left", time(rounded(to_f64(left) / rate)));
        }
        text
    }

    /// Draws the text, after a bar if `width` columns have room for one.
    fn draw(&self, bar: &ProgressBar, width: usize) {
        let text = self.text();
        let template = match width.saturating_sub(text.len() + 4).min(40) {
            columns @ 5.. if self.total > 0 => format!("[{{bar:{columns}}}] {{wide_msg}}"),
            _ => "{wide_msg}".to_owned(),
        };
        bar.set_style(terminal::progress_style(&template));
        bar.set_message(text);
        bar.set_position(self.percent());
    }

    /// Rounds down, so 100 means complete.
    fn percent(&self) -> u64 {
        let percent = u128::from(self.done) * 100 / u128::from(self.total.max(1));
        u64::try_from(percent).unwrap_or(100).min(100)
    }
}

/// Formats a byte count: `1.5GiB`.
pub(super) fn bytes(count: u64) -> String {
    human::amount(count)
}

/// `1 h 02 m`, `3 m 07 s`, `45 s`.
pub(super) fn time(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} m {:02} s", seconds / 60, seconds % 60),
        _ => format!("{} h {:02} m", seconds / 3600, seconds % 3600 / 60),
    }
}

/// The 52 bits of a float are precise enough for display.
fn to_f64(count: u64) -> f64 {
    count as f64
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn rounded(value: f64) -> u64 {
    value.round() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALF: ProgressSnapshot =
        ProgressSnapshot { total: 1 << 30, done: 512 << 20, rate: Some(52_428_800.0) };

    #[test]
    fn the_text_shows_progress_and_time_left() {
        assert_eq!(HALF.text(), " 50 % 512MiB of 1GiB, 50MiB/s, 10 s left");
        assert_eq!(ProgressSnapshot { rate: None, ..HALF }.text(), " 50 % 512MiB of 1GiB");
        let stalled = ProgressSnapshot { rate: Some(0.0), ..HALF };
        assert_eq!(stalled.text(), " 50 % 512MiB of 1GiB, 0/s");
        assert_eq!(ProgressSnapshot { total: 0, ..HALF }.text(), "512MiB, 50MiB/s");
        let nearly = ProgressSnapshot { done: (1 << 30) - 1, rate: None, ..HALF };
        assert_eq!(nearly.percent(), 99);
    }

    #[test]
    fn a_bar_fits_its_terminal() {
        let screen = |width: u16| {
            let screen = indicatif::InMemoryTerm::new(10, width);
            let target = indicatif::ProgressDrawTarget::term_like(Box::new(screen.clone()));
            let bar = ProgressBar::with_draw_target(Some(100), target);
            HALF.draw(&bar, width.into());
            screen.contents()
        };
        let wide = screen(120);
        assert!(wide.starts_with(&format!("[{}{}]", "#".repeat(20), "-".repeat(20))), "{wide}");
        for width in [1, 10, 53, 60, 80, 200] {
            assert!(screen(width).lines().count() <= 1, "{width}: {}", screen(width));
        }
    }

    #[test]
    fn amounts_are_short() {
        assert_eq!((bytes(0), bytes(1023)), ("0".to_owned(), "1023B".to_owned()));
        assert_eq!((bytes(1536), bytes(1 << 40)), ("1.5KiB".to_owned(), "1TiB".to_owned()));
        assert_eq!((time(59), time(187)), ("59 s".to_owned(), "3 m 07 s".to_owned()));
        assert_eq!(time(3720), "1 h 02 m");
    }
}
