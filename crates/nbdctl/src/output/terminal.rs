//! Terminal size, colour support, progress bars and confirmation prompts.

use std::env;
use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::os::fd::AsFd;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::failure::{FAILED, Failure};

/// The assumed columns and rows if the terminal reports no size.
const SIZE_DEFAULT: (usize, usize) = (80, 24);

/// Whether to use colours on standard output.
pub(crate) fn shows_colours() -> bool {
    let is_set = |name| env::var_os(name).is_some_and(|value| !value.is_empty());
    let is_dumb = env::var_os("TERM").is_some_and(|term| term == "dumb");
    io::stdout().is_terminal() && !is_set("NO_COLOR") && !is_dumb
}

/// Returns the number of columns and rows.
pub(crate) fn size(terminal: impl AsFd) -> (usize, usize) {
    match rustix::termios::tcgetwinsize(terminal) {
        Ok(size) if size.ws_col > 0 && size.ws_row > 0 => {
            (usize::from(size.ws_col), usize::from(size.ws_row))
        }
        _ => SIZE_DEFAULT,
    }
}

/// Creates a progress bar on standard error, which must be a terminal. Its position is a
/// percentage. It shows only its message until it gets another style. Dropping the bar erases it.
pub(crate) fn progress_bar() -> ProgressBar {
    // The default target would skip quick updates, and draw nothing if `TERM` is not set.
    let target = ProgressDrawTarget::term_like(Box::new(console::Term::buffered_stderr()));
    ProgressBar::with_draw_target(Some(100), target).with_style(progress_style("{wide_msg}"))
}

pub(crate) fn progress_style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is valid").progress_chars("#-")
}

/// Asks the user for confirmation, unless `yes` is set or standard input is not a terminal.
///
/// # Errors
/// The user declines.
pub(crate) fn confirm(question: &str, yes: bool) -> Result<(), Failure> {
    if yes || !io::stdin().is_terminal() {
        return Ok(());
    }
    let mut stderr = io::stderr();
    write!(stderr, "{question} [y/N] ")?;
    stderr.flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    if !answer.ends_with('\n') {
        writeln!(stderr)?;
    }
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new(FAILED, "cancelled; nothing was changed")),
    }
}
