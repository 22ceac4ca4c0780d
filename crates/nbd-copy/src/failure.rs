//! Why a copy has failed: a kind for programs, and a message with hints for people.

use std::fmt;

use nbd_api::{Problem, ProblemType};
use nbd_api_client::{Error, invalid_fields};
use nbd_backup::store::StoreError;
use nbd_client::ConnectError;
use nbd_model::writer::WriterRefusal;
use nbd_tls::Reason;

use crate::human::{self, one_line};

/// The error of all calls. Its hints name the flags and commands of `nbdctl`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    kind: FailureKind,
    message: String,
    /// Further lines: details and hints.
    notes: Vec<String>,
    cause: Option<FailureCause>,
}

/// The causes that callers must tell from the other failures of their kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// The store of the repository has failed. The message can name its location and its servers.
    Store,
    /// The copy's writer is no longer the volume's last one.
    RightLost,
    /// A single writer without a connection holds the volume. The message advises a fence.
    WriterHolds,
    /// Another backup or prune has the lock of the volume in the repository.
    Locked,
}

impl FailureCause {
    pub(super) fn of_attach(error: &ConnectError) -> Option<Self> {
        let ConnectError::Refused { message, .. } = error else { return None };
        match WriterRefusal::of(message)? {
            WriterRefusal::TakenOver | WriterRefusal::RightLost => Some(Self::RightLost),
            WriterRefusal::OtherWriter { silent } => silent.map(|_| Self::WriterHolds),
            WriterRefusal::NoFollowers => None,
        }
    }

    fn of(error: &(dyn std::error::Error + 'static)) -> Option<Self> {
        if error.is::<StoreError>()
            || matches!(error.downcast_ref(), Some(nbd_backup::Error::Store(_)))
        {
            return Some(Self::Store);
        }
        match error.downcast_ref::<Failure>() {
            Some(failure) => failure.cause,
            None => Self::of_attach(error.downcast_ref()?),
        }
    }
}

/// What a caller can do about a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    NotFound,
    /// The current state does not allow the call.
    Conflict,
    /// A server does not answer, or a shard has no majority. Trying again later may help.
    Unavailable,
    /// The token, key or certificate is missing, unknown, or has too few rights.
    NotAllowed,
    /// An option or a setting is invalid.
    Invalid,
    /// The caller has cancelled the call.
    Cancelled,
    Other,
}

impl Failure {
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), notes: Vec::new(), cause: None }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(FailureKind::Invalid, message)
    }

    /// Builds the message from an error and its causes.
    pub fn with_causes(kind: FailureKind, error: &anyhow::Error) -> Self {
        let mut message = String::new();
        let mut previous = String::new();
        for cause in error.chain() {
            let text = cause.to_string();
            // A wrapper that only repeats its source adds nothing.
            if text != previous {
                let colon = if message.is_empty() { "" } else { ": " };
                message = format!("{message}{colon}{text}");
            }
            previous = text;
        }
        Self::new(kind, message).caused_by(error.chain().find_map(FailureCause::of))
    }

    pub(super) fn caused_by(self, cause: Option<FailureCause>) -> Self {
        Self { cause, ..self }
    }

    pub const fn cause(&self) -> Option<FailureCause> {
        self.cause
    }

    pub const fn kind(&self) -> FailureKind {
        self.kind
    }

    /// The message, and the further lines.
    pub fn into_texts(self) -> (String, Vec<String>) {
        (self.message, self.notes)
    }

    /// Drops the hints, for a failure that is only quoted.
    pub(super) fn without_notes(self) -> Self {
        Self { notes: Vec::new(), ..self }
    }

    /// Names the volume whose failure ends a call for several volumes.
    pub(super) fn of(self, volume: &str) -> Self {
        Self { message: format!("volume {}: {}", human::name(volume), self.message), ..self }
    }

    /// Adds a line that suggests what to do.
    pub fn hint(self, hint: impl AsRef<str>) -> Self {
        self.note(format!("hint: {}", hint.as_ref()))
    }

    pub fn note(mut self, note: impl Into<String>) -> Self {
        self.notes.push(note.into());
        self
    }
}

impl FailureKind {
    /// Classifies a failed request to the control API.
    pub fn of_request(error: &Error) -> Self {
        match error {
            Error::Transport(error) => match error.tls_refusal().map(|refusal| refusal.reason) {
                None => Self::Unavailable,
                Some(Reason::NotTls) => Self::Other,
                Some(_) => Self::NotAllowed,
            },
            Error::Response(response) => match (&response.problem, response.status.as_u16()) {
                (Some(problem), status) => Self::of_problem(problem, status),
                (None, 401 | 403) => Self::NotAllowed,
                (None, 502..=504) => Self::Unavailable,
                (None, _) => Self::Other,
            },
            Error::MissingShard(_) | Error::InProcess(_) => Self::Unavailable,
            Error::Token(_) | Error::Tls(_) => Self::Invalid,
            Error::NoEvents | Error::Unreadable(_) | Error::RepeatedPage | Error::Encode(_) => {
                Self::Other
            }
        }
    }

    /// Classifies a problem that has arrived with this HTTP status.
    pub fn of_problem(problem: &Problem, status: u16) -> Self {
        match (problem.kind, status) {
            (ProblemType::KeyReused, _) | (_, 409) => Self::Conflict,
            (ProblemType::Invalid, _) => Self::Invalid,
            (_, 401 | 403) => Self::NotAllowed,
            (_, 404) => Self::NotFound,
            (_, 503) => Self::Unavailable,
            _ if !invalid_fields(problem).is_empty() => Self::Invalid,
            _ => Self::Other,
        }
    }
}

/// Formats the message and the hints on one line.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts = [&self.message].into_iter().chain(&self.notes).map(|text| one_line(text));
        f.write_str(&texts.collect::<Vec<_>>().join("; "))
    }
}

/// Lets a failure pass through `anyhow::Error` and be recovered by downcasting.
impl std::error::Error for Failure {}

/// Keeps the kind if the error wraps a `Failure`.
impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        error.downcast().unwrap_or_else(|error| Self::with_causes(FailureKind::Other, &error))
    }
}
