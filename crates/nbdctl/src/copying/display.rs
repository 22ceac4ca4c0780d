//! Shows the progress of a copy: a bar on a terminal, otherwise periodic lines.

use std::io::{IsTerminal as _, Write as _};
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use nbd_copy::{Progress, Reporter};

use crate::failure::Failure;
use crate::human::{self, amount as bytes, time};
use crate::output::terminal;

/// How often the bar is redrawn.
const DRAW_INTERVAL: Duration = Duration::from_millis(200);

/// How often a line is printed when there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The window over which the rate is averaged. A stall becomes visible within this time.
const RATE_WINDOW: Duration = Duration::from_secs(5);

/// The progress of a copy, with its display.
#[derive(Debug)]
pub(crate) struct ProgressDisplay {
    progress: Arc<Progress>,
    stderr: Arc<Stderr>,
}

#[derive(Debug)]
struct Stderr {
    mode: Mode,
    screen: Mutex<DisplayState>,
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
    /// Begins each line, as in `db: `. Empty if the command copies only one volume.
    prefix: String,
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

impl ProgressDisplay {
    pub(crate) fn new(quiet: bool) -> Self {
        let mode = match (quiet, std::io::stderr().is_terminal()) {
            (true, _) => Mode::Quiet,
            (false, true) => Mode::Bar,
            (false, false) => Mode::Lines,
        };
        let stderr = Arc::new(Stderr { mode, screen: Mutex::default() });
        Self { progress: Progress::new(stderr.clone()), stderr }
    }

    /// Erases the bar.
    pub(crate) fn clear(&self) {
        self.stderr.screen().bar = None;
    }

    /// Updates the display periodically. Never returns.
    pub(crate) async fn show(&self) {
        if self.stderr.mode == Mode::Quiet {
            return std::future::pending().await;
        }
        let mut ticks = tokio::time::interval(DRAW_INTERVAL);
        loop {
            ticks.tick().await;
            self.stderr.draw(self.progress.bytes(), Instant::now());
        }
    }
}

impl Deref for ProgressDisplay {
    type Target = Arc<Progress>;

    fn deref(&self) -> &Arc<Progress> {
        &self.progress
    }
}

impl Stderr {
    fn draw(&self, (done, total): (u64, u64), now: Instant) {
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
                let DisplayState { bar, prefix, .. } = &mut *screen;
                view.draw(bar.get_or_insert_with(terminal::progress_bar), prefix, width);
            }
            Mode::Lines
                if now.duration_since(*screen.last_line_at.get_or_insert(now)) >= LINE_INTERVAL =>
            {
                screen.last_line_at = Some(now);
                let _ = writeln!(std::io::stderr(), "{}{}", screen.prefix, view.text());
            }
            Mode::Lines | Mode::Quiet => {}
        }
    }

    fn screen(&self) -> std::sync::MutexGuard<'_, DisplayState> {
        self.screen.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl Reporter for Stderr {
    fn begin_phase(&self) {
        let mut screen = self.screen();
        let (bar, prefix) = (screen.bar.take(), std::mem::take(&mut screen.prefix));
        *screen = DisplayState { bar, prefix, ..DisplayState::default() };
    }

    fn set_subject(&self, subject: &str) {
        self.screen().prefix = format!("{}: ", human::visible(subject));
    }

    fn info(&self, text: &str) {
        if self.mode != Mode::Quiet {
            self.warn(text);
        }
    }

    fn warn(&self, text: &str) {
        // Clients choose the names of volumes, and images those of their files.
        let text = human::visible(&nbd_rpc::strip_os_error_codes(text));
        let mut screen = self.screen();
        screen.bar = None;
        let _ = writeln!(std::io::stderr(), "{text}");
    }

    fn volume_failed(&self, name: &str, failure: &nbd_copy::Failure) {
        self.screen().bar = None;
        Failure::from(failure.clone()).report_as(&human::name(name));
    }
}

impl ProgressSnapshot {
    /// `45 % 460MiB of 1GiB, 210MiB/s, 3s left`
    fn text(&self) -> String {
        let mut text = match self.total {
            0 if self.done == 0 => return "please wait".to_owned(),
            0 => bytes(self.done),
            total => {
                format!("{:>3} % {} of {}", self.percent(), bytes(self.done), bytes(total))
            }
        };
        let Some(rate) = self.rate else { return text };
        if rate < 1.0 {
            return text + ", waiting";
        }
        text += &format!(", {}/s", bytes(rounded(rate)));
        let left = self.total.saturating_sub(self.done);
        if left > 0 {
            text += &format!(", {} left", time(rounded(to_f64(left) / rate)));
        }
        text
    }

    /// Draws the text, after a bar if `width` columns have room for one.
    fn draw(&self, bar: &ProgressBar, prefix: &str, width: usize) {
        let text = format!("{prefix}{}", self.text());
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
        assert_eq!(HALF.text(), " 50 % 512MiB of 1GiB, 50MiB/s, 10s left");
        assert_eq!(ProgressSnapshot { rate: None, ..HALF }.text(), " 50 % 512MiB of 1GiB");
        let stalled = ProgressSnapshot { rate: Some(0.0), ..HALF };
        assert_eq!(stalled.text(), " 50 % 512MiB of 1GiB, waiting");
        assert_eq!(ProgressSnapshot { total: 0, done: 0, ..stalled }.text(), "please wait");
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
            HALF.draw(&bar, "db: ", width.into());
            screen.contents()
        };
        let wide = screen(120);
        assert!(wide.starts_with(&format!("[{}{}]", "#".repeat(20), "-".repeat(20))), "{wide}");
        assert!(wide.contains("] db:  50 %"), "{wide}");
        for width in [1, 10, 53, 60, 80, 200] {
            assert!(screen(width).lines().count() <= 1, "{width}: {}", screen(width));
        }
    }

    #[test]
    fn amounts_are_short() {
        assert_eq!((bytes(0), bytes(1023)), ("0".to_owned(), "1023B".to_owned()));
        assert_eq!((bytes(1536), bytes(1 << 40)), ("1.5KiB".to_owned(), "1TiB".to_owned()));
        let odd = ProgressSnapshot { total: 13_056 << 10, done: 2 << 20, rate: None };
        assert_eq!(odd.text(), " 15 % 2MiB of 12.8MiB");
    }

    #[test]
    fn the_name_of_the_volume_is_escaped_and_outlasts_a_phase() {
        let display = ProgressDisplay::new(true);
        display.set_subject("a\nb");
        display.next_copy();
        assert_eq!(display.stderr.screen().prefix, r"a\nb: ");
    }
}
