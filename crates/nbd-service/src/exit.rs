//! Exit codes, command-line parsing and one-line error reports.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::process::ExitCode;

use clap::{FromArgMatches, Parser};

use crate::stderr;

/// Exit code for invalid flags, environment or configuration: `EX_USAGE` of `sysexits.h`. It
/// differs from a runtime failure (1) so that supervisors know that a restart will not help.
pub const USAGE: u8 = 64;

/// Exit code that asks the supervisor for a restart: `EX_TEMPFAIL` of `sysexits.h`.
pub const RESTART: u8 = 75;

/// Why a process exits with an error.
#[derive(Debug)]
pub enum Failure {
    /// Invalid flags or configuration: exit code [`USAGE`].
    Usage(anyhow::Error),
    /// Anything that went wrong at run time: exit code 1.
    Runtime(anyhow::Error),
    /// Nothing is damaged, but the process needs a restart: exit code [`RESTART`].
    Restart(anyhow::Error),
}

impl Failure {
    /// Marks `error` as a usage error, for `map_err`.
    pub fn usage(error: impl Into<anyhow::Error>) -> Self {
        Self::Usage(error.into())
    }

    /// Marks `error` as a request for a restart.
    pub fn restart(error: impl Into<anyhow::Error>) -> Self {
        Self::Restart(error.into())
    }

    /// The exit code of this failure.
    #[must_use]
    pub const fn code(&self) -> u8 {
        match self {
            Self::Usage(_) => USAGE,
            Self::Runtime(_) => 1,
            Self::Restart(_) => RESTART,
        }
    }

    /// Formats the failure and its causes on one line: `error: outer: inner: innermost`.
    #[must_use]
    pub fn line(&self) -> String {
        let (Self::Usage(error) | Self::Runtime(error) | Self::Restart(error)) = self;
        one_line(error)
    }
}

/// Lets `?` convert any error into a runtime failure.
impl<E: Into<anyhow::Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Runtime(error.into())
    }
}

fn one_line(error: &anyhow::Error) -> String {
    let mut line = "error".to_owned();
    let mut previous = String::new();
    for cause in error.chain() {
        let text = cause.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        // A wrapper that only repeats its source (`#[error(transparent)]`) adds nothing.
        if text != previous {
            let _ = write!(line, ": {}", nbd_api::text::visible(&text));
        }
        previous = text;
    }
    line
}

/// Turns the result of a service's main function into an exit code, and reports a failure as one
/// line on standard error.
pub fn report(result: Result<(), Failure>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            stderr::print_line(&failure.line());
            ExitCode::from(failure.code())
        }
    }
}

/// Parses the command line. `--help` and `--version` print their text and return `Err(success)`.
/// Invalid arguments print clap's message to standard error and return `Err` with code [`USAGE`].
///
/// # Errors
/// The exit code that `main` should return at once.
pub fn parse_args<T: Parser>() -> Result<T, ExitCode> {
    parse_command(T::command())
}

/// Like [`parse_args`], but uses `command`, a customized version of `T`'s command.
///
/// # Errors
/// As [`parse_args`].
pub fn parse_command<T: FromArgMatches>(command: clap::Command) -> Result<T, ExitCode> {
    parse_words(command, std::env::args_os().collect())
}

/// Like [`parse_command`], but parses `words`: the program name followed by its arguments.
///
/// # Errors
/// As [`parse_args`].
pub fn parse_words<T: FromArgMatches>(
    mut command: clap::Command,
    words: Vec<OsString>,
) -> Result<T, ExitCode> {
    let matches = command.try_get_matches_from_mut(words);
    let parsed = matches.and_then(|matches| T::from_arg_matches(&matches));
    parsed.map_err(|error| {
        let error = error.format(&mut command);
        match simplify_number_error(&error.render().to_string()) {
            Some(text) => stderr::print_line(text.trim_end()),
            None => _ = error.print(),
        }
        clap_exit_code(&error).into()
    })
}

/// Plain replacements for the number-parsing errors of the standard library and clap.
const NUMBER_ERRORS: [(&str, &str); 8] = [
    ("invalid digit found in string", "it is not a whole number"),
    ("cannot parse integer from empty string", "it is not a whole number"),
    ("number too large to fit in target type", "it is too large"),
    ("number too small to fit in target type", "it is too small"),
    ("is not in 0..=4294967295", "is not a whole number up to 4294967295"),
    ("..=18446744073709551615", " and above"),
    ("..18446744073709551615", " and above"),
    ("..=", " to "),
];

/// Rewrites an "invalid value" error without Rust jargon. Returns `None` if nothing needs to
/// change.
fn simplify_number_error(text: &str) -> Option<String> {
    let (first, rest) = text.split_once('\n')?;
    let mut plain = format!("{first}\n");
    for (jargon, replacement) in NUMBER_ERRORS {
        plain = plain.replace(jargon, replacement);
    }
    let is_value = first.starts_with("error: invalid value");
    (is_value && plain.trim_end() != first).then(|| plain + rest)
}

fn clap_exit_code(error: &clap::Error) -> u8 {
    if error.use_stderr() { USAGE } else { 0 }
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    #[derive(Debug, Parser)]
    struct Args {
        #[arg(long)]
        count: u32,
    }

    #[test]
    fn number_errors_avoid_rust_jargon() {
        let simplified = |reason: &str| {
            let text = format!("error: invalid value 'x' for '<N>': {reason}\n\nFor more, a..=b\n");
            simplify_number_error(&text).map(|text| text.lines().next().unwrap().to_owned())
        };
        for (jargon, replacement) in [
            ("invalid digit found in string", "it is not a whole number"),
            ("0 is not in 1..18446744073709551615", "0 is not in 1 and above"),
            ("1001 is not in 1..=1000", "1001 is not in 1 to 1000"),
            ("-1 is not in 0..=4294967295", "-1 is not a whole number up to 4294967295"),
        ] {
            let expected = format!("error: invalid value 'x' for '<N>': {replacement}");
            assert_eq!(simplified(jargon), Some(expected));
        }
        assert_eq!(simplified("write KEY=VALUE"), None);
    }

    #[test]
    fn a_chain_is_one_line() {
        let inner = std::io::Error::other("disk\n  on fire");
        let error = Err::<(), _>(inner).context("open log").context("start node").unwrap_err();
        assert_eq!(Failure::Runtime(error).line(), "error: start node: open log: disk on fire");
    }

    #[test]
    fn usage_and_runtime_errors_have_different_codes() {
        assert_eq!(Failure::usage(anyhow::anyhow!("no such flag")).code(), 64);
        let failed = || -> Result<(), Failure> { Err(std::io::Error::other("x"))? };
        assert_eq!(failed().unwrap_err().code(), 1);
    }

    #[test]
    fn clap_mistakes_are_usage_errors_and_help_is_not() {
        let bad = Args::try_parse_from(["x", "--count", "many"]).unwrap_err();
        assert_eq!(clap_exit_code(&bad), 64);
        let help = Args::try_parse_from(["x", "--help"]).unwrap_err();
        assert_eq!(clap_exit_code(&help), 0);
        assert_eq!(Args::try_parse_from(["x", "--count", "3"]).unwrap().count, 3);
    }
}
