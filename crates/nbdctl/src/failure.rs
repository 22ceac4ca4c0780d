//! The failure of a command: an exit code for scripts, and a message with hints for users.

use std::fmt;
use std::io;
use std::process::ExitCode;

use nbd_copy::FailureKind;
use nbd_service::exit::USAGE;

use crate::human::{self, one_line};

/// Exit code: a failure without a more specific code.
pub(crate) const FAILED: u8 = 1;

/// Exit code: the object was not found.
pub(crate) const NOT_FOUND: u8 = 2;

/// Exit code: the current state does not allow the command.
pub(crate) const CONFLICT: u8 = 3;

/// Exit code: no control API, or the shard has no majority. Trying again later may help.
pub(crate) const UNAVAILABLE: u8 = 4;

/// Exit code: the token or certificate is missing, unknown, or has too few rights.
pub(crate) const NOT_ALLOWED: u8 = 5;

/// The codes, for `--help`.
pub(crate) const EXIT_CODES: &str = "\
Exit codes:
  0   success
  1   failed
  2   not found
  3   conflict: the current state does not allow this
  4   unavailable: no control API, or a shard has no majority; try again later
  5   not allowed: the token or certificate is missing, unknown, or has too few rights
  64  usage error: invalid option, environment variable or configuration";

/// Why a command failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    code: u8,
    /// `None` if the output has already reported the failure.
    message: Option<String>,
    /// Further lines: invalid values and hints.
    notes: Vec<String>,
}

impl Failure {
    pub(crate) fn new(code: u8, message: impl Into<String>) -> Self {
        Self { code, message: Some(message.into()), notes: Vec::new() }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(USAGE, message)
    }

    /// Builds the message from an error and its causes.
    pub(crate) fn with_code(code: u8, error: &anyhow::Error) -> Self {
        Self { code, ..nbd_copy::Failure::with_causes(FailureKind::Other, error).into() }
    }

    /// Exits with `code` and prints nothing.
    pub(crate) const fn silent(code: u8) -> Self {
        Self { code, message: None, notes: Vec::new() }
    }

    pub(crate) const fn code(&self) -> u8 {
        self.code
    }

    /// Drops the hints, for a failure that is only quoted.
    pub(crate) fn without_notes(self) -> Self {
        Self { notes: Vec::new(), ..self }
    }

    /// Adds a line that suggests what to do.
    pub(crate) fn hint(self, hint: impl AsRef<str>) -> Self {
        let hint = format!("hint: {}", hint.as_ref());
        self.note(hint)
    }

    pub(crate) fn note(mut self, note: impl Into<String>) -> Self {
        self.notes.push(note.into());
        self
    }

    /// The lines for standard error.
    pub(crate) fn lines(&self) -> impl Iterator<Item = String> {
        let message = self.message.iter().map(|message| format!("error: {}", one_line(message)));
        message.chain(self.notes.iter().map(|note| one_line(note)))
    }

    /// Calls `each` for every name, reports each failure immediately, and continues. Exits with the
    /// failures' common code, or with [`FAILED`] if the codes differ.
    pub(crate) fn for_each_name(
        names: &[String],
        mut each: impl FnMut(&str) -> Result<(), Self>,
    ) -> Result<(), Self> {
        let mut codes = Vec::new();
        for name in names {
            match each(name) {
                Err(failure) if names.len() == 1 => return Err(failure),
                // The output is closed, so further results could not be reported.
                Err(failure) if failure.message.is_none() => return Err(failure),
                Err(failure) => {
                    failure.report_as(&human::name(name));
                    codes.push(failure.code);
                }
                Ok(()) => {}
            }
        }
        match codes.as_slice() {
            [] => Ok(()),
            [first, rest @ ..] => {
                let alike = rest.iter().all(|code| code == first);
                Err(Self::silent(if alike { *first } else { FAILED }))
            }
        }
    }

    /// Prints the failure with `subject` before the message.
    pub(crate) fn report_as(&self, subject: &str) {
        let about = |message| format!("{subject}: {message}");
        let failure = Self { message: self.message.as_deref().map(about), ..self.clone() };
        failure.report();
    }

    /// Prints the failure to standard error, and returns the exit code.
    pub(crate) fn report(&self) -> ExitCode {
        for line in self.lines() {
            nbd_service::stderr::print_line(&line);
        }
        self.code.into()
    }
}

/// Formats the message and the hints on one line.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts = self.message.iter().chain(&self.notes).map(|text| one_line(text));
        f.write_str(&texts.collect::<Vec<_>>().join("; "))
    }
}

/// Lets a failure pass through `anyhow::Error` and be recovered by downcasting.
impl std::error::Error for Failure {}

/// Keeps the exit code if the error wraps a `Failure`.
impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(failure) => failure,
            Err(error) => nbd_copy::Failure::from(error).into(),
        }
    }
}

impl From<nbd_copy::Failure> for Failure {
    fn from(failure: nbd_copy::Failure) -> Self {
        let code = match failure.kind() {
            FailureKind::NotFound => NOT_FOUND,
            FailureKind::Conflict => CONFLICT,
            FailureKind::Unavailable => UNAVAILABLE,
            FailureKind::NotAllowed => NOT_ALLOWED,
            FailureKind::Invalid => USAGE,
            FailureKind::Cancelled | FailureKind::Other => FAILED,
        };
        let (message, notes) = failure.into_texts();
        Self { code, message: Some(message), notes }
    }
}

/// Keeps the exit code of a command that is built like a service.
impl From<nbd_service::Failure> for Failure {
    fn from(failure: nbd_service::Failure) -> Self {
        let line = failure.line();
        Self::new(failure.code(), line.strip_prefix("error: ").unwrap_or(&line))
    }
}

/// Converts an error from writing the output. A closed pipe, as with `| head`, counts as success.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::silent(0),
            _ => Self::new(FAILED, format!("cannot write the output: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_keeps_its_code_and_causes() {
        use anyhow::Context as _;

        let taken = Failure::new(CONFLICT, "there is a volume vol1 already").hint("another name");
        assert_eq!(Failure::from(anyhow::Error::from(taken.clone())), taken);
        let error = Err::<(), _>(io::Error::other("it is gone")).context("open x").unwrap_err();
        assert_eq!(Failure::from(error), Failure::new(FAILED, "open x: it is gone"));
    }

    #[test]
    fn control_characters_are_removed() {
        let failure = Failure::new(CONFLICT, "no\n\x1b[2Jroom").hint("tidy\rup");
        let lines: Vec<String> = failure.lines().collect();
        assert_eq!(lines, ["error: no  [2Jroom", "hint: tidy up"]);
    }

    #[test]
    fn a_broken_pipe_is_success() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!((failure.code(), failure.lines().count()), (0, 0));
        let full = Failure::from(io::Error::from(io::ErrorKind::StorageFull));
        assert_eq!(full.code(), FAILED);
    }
}
