//! Why a request failed.

use std::{fmt, io};

use nbd_api::{FieldProblem, Problem, ProblemReason, ProblemType};
use nbd_service::http::client;
use nbd_tls::{LoadError, Reason, Refusal};
use ureq::http::header::{LOCATION, RETRY_AFTER};
use ureq::http::{StatusCode, response};

use crate::{Server, TokenError};

/// Maximum number of characters shown from an unexpected response.
const EXCERPT_CHARS_MAX: usize = 100;

/// A failed request. The message includes the cause.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Transport(Box<TransportError>),
    #[error("{0}")]
    Response(Box<ErrorResponse>),
    #[error("cannot fetch the whole list: shard {0} is unavailable")]
    MissingShard(u32),
    #[error("cannot fetch the whole list: the server repeats a page")]
    RepeatedPage,
    #[error("the server returned no event stream for the operation")]
    NoEvents,
    #[error("the control API of this process has not answered: {0}")]
    InProcess(String),
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
    #[error("cannot encode the request as JSON: {0}")]
    Encode(serde_json::Error),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Tls(#[from] LoadError),
}

/// A successful response has an unexpected body.
#[derive(Debug, thiserror::Error)]
#[error("cannot parse the server's response")]
pub struct Unreadable;

/// A request got no complete response.
#[derive(Debug)]
pub struct TransportError {
    pub cause: ureq::Error,
    pub(crate) server: Server,
    /// Whether the request modifies the cluster.
    pub(crate) changes: bool,
}

/// A response whose status is not 2xx.
#[derive(Debug)]
pub struct ErrorResponse {
    pub status: StatusCode,
    /// `None` if the body is not in the control API's format. A proxy may have sent it.
    pub problem: Option<Problem>,
    pub retry_after: Option<String>,
    /// The target, if this is a redirect.
    pub redirect: Option<String>,
    server: Server,
    excerpt: String,
}

impl Error {
    /// The control API's own description of the error.
    pub fn problem(&self) -> Option<&Problem> {
        if let Self::Response(response) = self { response.problem.as_ref() } else { None }
    }

    pub fn problem_type(&self) -> Option<ProblemType> {
        self.problem().map(|problem| problem.kind)
    }

    pub fn problem_reason(&self) -> Option<ProblemReason> {
        self.problem()?.reason()
    }

    /// Whether the control API says that the object is missing. The 404 of a proxy does not count.
    pub fn is_not_found(&self) -> bool {
        self.problem_type() == Some(ProblemType::NotFound)
    }

    /// Whether the control API or a shard is down, so that a later attempt may succeed.
    pub fn is_unavailable(&self) -> bool {
        match self {
            Self::Transport(error) => error.tls_refusal().is_none(),
            Self::Response(response) => matches!(response.status.as_u16(), 502..=504),
            Self::MissingShard(_) | Self::InProcess(_) => true,
            _ => false,
        }
    }

    /// The error to report after two attempts at a change. If the first one has reached a server,
    /// a later outage must not hide that the change may still happen.
    pub(crate) fn or_later(self, later: Self) -> Self {
        let hides_first = match (&self, &later) {
            (Self::Transport(first), _) if first.was_never_sent() => false,
            (_, Self::Transport(second)) => !second.may_still_happen(),
            (Self::Transport(_), _) => later.is_unavailable(),
            _ => false,
        };
        if hides_first { self } else { later }
    }
}

impl TransportError {
    /// The failed handshake, if that is the cause.
    pub fn tls_refusal(&self) -> Option<Refusal> {
        // These two can also occur after the request was sent.
        client::refusal(&self.cause)
            .filter(|refusal| !matches!(refusal.reason, Reason::Closed | Reason::Protocol))
    }

    fn may_still_happen(&self) -> bool {
        self.changes && self.tls_refusal().is_none() && !self.was_never_sent()
    }

    fn was_never_sent(&self) -> bool {
        match &self.cause {
            ureq::Error::Io(error) => error.kind() == io::ErrorKind::ConnectionRefused,
            ureq::Error::Timeout(ureq::Timeout::Connect | ureq::Timeout::Resolve)
            | ureq::Error::HostNotFound
            | ureq::Error::ConnectionFailed => true,
            _ => false,
        }
    }
}

impl fmt::Display for TransportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (server, reason) = (&self.server, reason(&self.cause));
        if let Some(refusal) = self.tls_refusal() {
            write!(f, "no TLS connection to {server}: {refusal}")
        } else if self.may_still_happen() {
            write!(f, "no answer from {server}: {reason}. The change may still happen")
        } else {
            write!(f, "no control API at {server}: {reason}")
        }
    }
}

impl ErrorResponse {
    pub(crate) fn new(server: Server, head: &response::Parts, body: &str) -> Self {
        let header = |name| Some(head.headers.get(name)?.to_str().ok()?.to_owned());
        let line = body.lines().find(|line| !line.trim().is_empty()).unwrap_or_default();
        Self {
            status: head.status,
            problem: serde_json::from_str(body).ok(),
            retry_after: header(RETRY_AFTER),
            redirect: header(LOCATION).filter(|_| head.status.is_redirection()),
            server,
            excerpt: line.chars().take(EXCERPT_CHARS_MAX).collect(),
        }
    }
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { status, server, excerpt, .. } = self;
        match (&self.problem, &self.redirect) {
            (Some(problem), _) => f.write_str(&describe(problem)),
            (None, Some(target)) => write!(f, "{server} redirects to {target}"),
            (None, None) if excerpt.is_empty() => write!(f, "{server} returned {status}"),
            (None, None) => write!(f, "{server} returned {status}: {excerpt}"),
        }
    }
}

/// The values that the server has rejected.
pub fn invalid_fields(problem: &Problem) -> &[FieldProblem] {
    match problem.kind {
        ProblemType::Invalid | ProblemType::Malformed => &problem.errors,
        // Other problem types list fields as suggestions.
        _ => &[],
    }
}

fn describe(problem: &Problem) -> String {
    match invalid_fields(problem) {
        [] if problem.detail.is_empty() => problem.title.clone(),
        [] => problem.detail.clone(),
        fields => fields
            .iter()
            .map(|wrong| format!("{}: {}", wrong.field.trim_start_matches('/'), wrong.detail))
            .collect::<Vec<_>>()
            .join("; "),
    }
}

fn reason(error: &ureq::Error) -> String {
    match error {
        ureq::Error::Io(error) => match error.kind() {
            io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
            io::ErrorKind::ConnectionReset => "the connection was lost".to_owned(),
            io::ErrorKind::UnexpectedEof => "the connection closed unexpectedly".to_owned(),
            _ => nbd_rpc::reason(error),
        },
        ureq::Error::HostNotFound => "host not found".to_owned(),
        ureq::Error::ConnectionFailed => "connection failed".to_owned(),
        ureq::Error::Protocol(_) | ureq::Error::Http(_) => "invalid HTTP response".to_owned(),
        ureq::Error::Timeout(ureq::Timeout::Connect | ureq::Timeout::Resolve) => {
            "connection timed out".to_owned()
        }
        ureq::Error::Timeout(_) => {
            "request timed out; if the server runs, check the MTU of the link".to_owned()
        }
        error => error.to_string(),
    }
}
