//! Turns failed requests into messages and hints.

use std::io;

use nbd_api::command::Command;
use nbd_api::{FieldProblem, IDEMPOTENCY_KEY, Problem, ProblemReason, ProblemType};
use nbd_api_client::{
    Error, ErrorResponse, TokenError, TransportError, Unreadable, invalid_fields,
};
use nbd_copy::{Failure, FailureKind};
use nbd_model::SnapshotName;
use nbd_tls::Reason;

use super::enrolled::is_enrolled;
use super::settings::Settings;
use crate::{failure, human, shell};

/// The default ports of `nbdctl` and `nbd-control` differ, and both are promised to stay.
const HTTP_HINT: &str = "a separate nbd-control listens at its --http address, by default on port \
                         8080; without --server, nbdctl needs `nbd-control --http 127.0.0.1:8090`";

const UNITS_HINT: &str = "on each machine, check `systemctl status nbd-control`";

const MOVED_HINT: &str = "a machine with a new address needs `nbdctl join --advertise ADDRESS`; a \
                          client learns all addresses from one command with --server ADDRESS:8090";

const VERSION_HINT: &str = "check that --server names a control API of the same version as nbdctl";

impl From<Unreadable> for failure::Failure {
    fn from(error: Unreadable) -> Self {
        Self::new(failure::FAILED, error.to_string()).hint(VERSION_HINT)
    }
}

impl From<TokenError> for failure::Failure {
    fn from(error: TokenError) -> Self {
        Self::usage(error.to_string())
    }
}

/// Explains a failed request. `subject` is the name of the object that it was about.
pub(super) fn error(settings: &Settings, error: &Error, subject: Option<&str>) -> Failure {
    let failure = Failure::new(FailureKind::of_request(error), error.to_string());
    match error {
        Error::Transport(error) => transport_error(settings, error, failure),
        Error::Response(response) => match &**response {
            ErrorResponse { problem: Some(problem), status, retry_after, .. } => {
                explain_problem(settings, problem, status.as_u16(), retry_after.as_deref(), subject)
            }
            response => unexpected_response(response, failure),
        },
        Error::NoEvents | Error::Unreadable(_) => failure.hint(VERSION_HINT),
        _ => failure,
    }
}

/// Explains a problem that arrived in an event stream.
pub(super) fn problem(settings: &Settings, problem: &Problem) -> Failure {
    explain_problem(settings, problem, problem.status, None, None)
}

fn explain_problem(
    settings: &Settings,
    problem: &Problem,
    status: u16,
    retry_after: Option<&str>,
    subject: Option<&str>,
) -> Failure {
    let wrong_values = invalid_fields(problem);
    let kind = FailureKind::of_problem(problem, status);
    let wrong = |error: &FieldProblem| format!("{}: {}", option(&error.field), error.detail);
    let failure = match wrong_values {
        [] if problem.detail.is_empty() => Failure::new(kind, &problem.title),
        [] => Failure::new(kind, &problem.detail),
        [one] => Failure::new(kind, wrong(one)),
        several => {
            let failure = Failure::new(kind, "invalid values:");
            several.iter().fold(failure, |failure, one| failure.note(format!("  {}", wrong(one))))
        }
    };
    let name = subject.unwrap_or("NAME");
    match (problem.kind, retry_after) {
        // An empty segment makes the path unknown, which is all that the server reports.
        (ProblemType::NotFound, _) if name.is_empty() => Failure::new(kind, "the name is empty"),
        (ProblemType::NotFound, _) if SnapshotName::parse(name).is_some() => {
            failure.hint("`nbdctl snapshot --help` lists the commands that take VOLUME@NAME")
        }
        (ProblemType::NotFound, _) if problem.reason() == Some(ProblemReason::UnknownPath) => {
            failure.hint(VERSION_HINT)
        }
        (ProblemType::Unauthorized, _) => failure.hint(token_hint(settings)),
        // The server says what a project can do instead. Another role would not help.
        (ProblemType::Forbidden, _)
            if matches!(
                problem.reason(),
                Some(ProblemReason::OutsideProject | ProblemReason::AdminLimit)
            ) =>
        {
            failure
        }
        (ProblemType::Forbidden, _) => {
            failure.hint("use a token with the admin role for this project, or for the cluster")
        }
        (ProblemType::TlsRequired, _) if settings.server.is_https() => failure.hint(
            "run `nbdctl invite admin NAME` in the cluster, and its `nbdctl join` line here; \
             without invitations, `nbdctl ca issue admin NAME` creates a directory for --tls DIR",
        ),
        (ProblemType::TlsRequired, _) => {
            failure.hint("use --server https://HOST:PORT, and an admin's directory as --tls DIR")
        }
        (ProblemType::VolumeAttached | ProblemType::SnapshotAttached, _) => {
            let list = Command::new("session list", &[]).option("--volume", name).line(None);
            // The API names the field that overrides the refusal, unless there is none.
            let force = if problem.errors.is_empty() { "" } else { "; --force disconnects them" };
            let failure = failure.hint(format!("`{list}` shows the clients{force}"));
            if problem.kind == ProblemType::SnapshotAttached {
                return failure;
            }
            let fence = shell::nbdctl("volume fence", &[name]);
            failure.hint(format!("a disconnected single writer is not listed; `{fence}` ends it"))
        }
        (ProblemType::VolumeHasSnapshots, _) => {
            let list = shell::nbdctl("snapshot list", &[name]);
            let remove = Command::new("volume rm", &[name]).flag("--with-snapshots", true);
            failure.hint(format!("`{list}` shows them; `{}` deletes them too", remove.line(None)))
        }
        (ProblemType::SnapshotHasClones, _) => failure.hint(
            "delete or flatten the clones; --when-unused frees a snapshot with its last clone",
        ),
        (ProblemType::VolumeShrinks, _) => {
            failure.hint("--shrink-and-lose-data allows this, and discards data past the new end")
        }
        (_, Some(after)) if after.bytes().all(|byte| byte.is_ascii_digit()) => {
            failure.hint(format!("try again in {after} s"))
        }
        _ => failure,
    }
}

/// Maps a request field (a JSON pointer, header or parameter) to the argument that the user typed.
fn option(field: &str) -> String {
    let mut parts = field.trim_start_matches('/').splitn(2, '/');
    let name = parts.next().unwrap_or_default();
    let rest = parts.next().map(|rest| rest.replace("~1", "/").replace("~0", "~"));
    match (name, rest) {
        ("labels", Some(label)) => format!("--label {}", human::name(&label)),
        ("labels" | "label", None) => "--label".to_owned(),
        ("snapshot_schedule", _) => "--snapshots".to_owned(),
        ("iops_limit", _) => "--iops".to_owned(),
        ("bandwidth_limit", _) => "--bandwidth".to_owned(),
        ("keep_deleted_seconds", _) => "--keep-deleted, in seconds".to_owned(),
        ("replace_after_seconds", _) => "--replace-after, in seconds".to_owned(),
        ("every_seconds", _) => "--every".to_owned(),
        ("repository", _) => "--repo".to_owned(),
        ("new_name", _) => "--as".to_owned(),
        ("at" | "keep" | "time_zone" | "limit_rate" | "copy_rate", _) => {
            format!("--{}", name.replace('_', "-"))
        }
        ("default_size", _) => "--default-size".to_owned(),
        ("seconds", _) => "--for, in seconds".to_owned(),
        (IDEMPOTENCY_KEY, _) => "--key".to_owned(),
        (
            "size" | "description" | "force" | "requests" | "grpc" | "prefix" | "sort" | "limit"
            | "shard" | "volume" | "zone" | "uses" | "selector" | "group",
            _,
        ) => format!("--{name}"),
        ("name" | "node" | "source" | "snapshot" | "volumes", _) => format!("the {name}"),
        (other, _) => human::visible(other),
    }
}

fn token_hint(settings: &Settings) -> String {
    let config = settings.config.display();
    match (&settings.token, settings.token_withheld) {
        (Some(_), _) => "the server does not know this token; it may be revoked".to_owned(),
        (None, true) => format!(
            "the token in {config} is for a different server; provide a token for this server \
             with --token-file FILE or NBDCTL_TOKEN"
        ),
        (None, false) => {
            format!("provide a token with --token-file FILE, NBDCTL_TOKEN, or `token` in {config}")
        }
    }
}

/// Explains an error response that is not in the control API's format.
fn unexpected_response(response: &ErrorResponse, failure: Failure) -> Failure {
    if response.redirect.is_some() {
        return failure.hint(
            "redirects are not followed, to protect the token; set the address with --server",
        );
    }
    failure
        .hint("check that --server names the control API, not a load balancer or replica")
        .hint(HTTP_HINT)
}

/// Explains a request that got no response.
fn transport_error(settings: &Settings, error: &TransportError, failure: Failure) -> Failure {
    if let Some(refusal) = error.tls_refusal() {
        return tls_error(settings, refusal.reason, failure);
    }
    if settings.tls.as_deref().is_some_and(is_enrolled) && !settings.is_other_server {
        return failure.hint(UNITS_HINT).hint(MOVED_HINT);
    }
    match &error.cause {
        ureq::Error::Io(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            failure.hint(server_hint(settings, "is `nbdctl up` running?")).hint(HTTP_HINT)
        }
        ureq::Error::HostNotFound => {
            failure.hint(server_hint(settings, "is the host name correct?"))
        }
        _ => failure,
    }
}

/// Explains a handshake that failed.
fn tls_error(settings: &Settings, reason: Reason, failure: Failure) -> Failure {
    match reason {
        Reason::NotTls => failure.hint(
            "start the control API with --tls DIR, or choose plain HTTP with --server http://",
        ),
        Reason::ForeignCa if settings.tls.is_none() => {
            failure.hint("name a directory that has the cluster's ca-cert.pem with --tls DIR")
        }
        _ => failure,
    }
}

fn server_hint(settings: &Settings, question: &str) -> String {
    format!(
        "{question} To use another server, set --server URL, NBDCTL_SERVER, or `server` in {}",
        settings.config.display()
    )
}
