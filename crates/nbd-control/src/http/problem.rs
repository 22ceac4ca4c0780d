//! Error responses as problem details (RFC 9457).

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use nbd_api::problem::MEDIA_TYPE;
use nbd_api::{FieldProblem, Problem, ProblemType};
use nbd_service::ByteSize;

use super::shortened;
use crate::cluster::{CallError, Conflict};
use crate::limits::{DETAIL_CHARS_MAX, QUOTE_CHARS_MAX, RETRY_AFTER_S};

/// All problem types that the API sends.
pub(crate) const ALL: &[ProblemType] = &[
    ProblemType::Malformed,
    ProblemType::Unauthorized,
    ProblemType::Forbidden,
    ProblemType::TlsRequired,
    ProblemType::NotFound,
    ProblemType::MethodNotAllowed,
    ProblemType::VolumeExists,
    ProblemType::VolumeAttached,
    ProblemType::VolumeShrinks,
    ProblemType::VolumeHasSnapshots,
    ProblemType::SnapshotExists,
    ProblemType::SnapshotAttached,
    ProblemType::SnapshotHasClones,
    ProblemType::UpgradeRequired,
    ProblemType::LimitReached,
    ProblemType::Conflict,
    ProblemType::TooLarge,
    ProblemType::UnsupportedMediaType,
    ProblemType::Invalid,
    ProblemType::KeyReused,
    ProblemType::Unavailable,
    ProblemType::Internal,
];

/// The HTTP status and title of a problem type.
pub(crate) const fn status_and_title(kind: ProblemType) -> (StatusCode, &'static str) {
    match kind {
        ProblemType::Malformed => (StatusCode::BAD_REQUEST, "The request is malformed"),
        ProblemType::Unauthorized => (StatusCode::UNAUTHORIZED, "A token is needed"),
        ProblemType::Forbidden => (StatusCode::FORBIDDEN, "This is not allowed"),
        ProblemType::TlsRequired => (StatusCode::FORBIDDEN, "TLS is needed"),
        ProblemType::NotFound => (StatusCode::NOT_FOUND, "Not found"),
        ProblemType::MethodNotAllowed => (StatusCode::METHOD_NOT_ALLOWED, "Method not allowed"),
        ProblemType::VolumeExists => (StatusCode::CONFLICT, "The volume exists already"),
        ProblemType::VolumeAttached => (StatusCode::CONFLICT, "The volume is attached"),
        ProblemType::VolumeShrinks => (StatusCode::CONFLICT, "The volume would become smaller"),
        ProblemType::VolumeHasSnapshots => (StatusCode::CONFLICT, "The volume has snapshots"),
        ProblemType::SnapshotExists => (StatusCode::CONFLICT, "The snapshot exists already"),
        ProblemType::SnapshotAttached => (StatusCode::CONFLICT, "The snapshot is attached"),
        ProblemType::SnapshotHasClones => (StatusCode::CONFLICT, "Clones need the snapshot"),
        ProblemType::UpgradeRequired => (StatusCode::CONFLICT, "The cluster needs an upgrade"),
        ProblemType::LimitReached => (StatusCode::CONFLICT, "A limit is reached"),
        ProblemType::Conflict => (StatusCode::CONFLICT, "The current state does not allow this"),
        ProblemType::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "The request is too large"),
        ProblemType::UnsupportedMediaType => {
            (StatusCode::UNSUPPORTED_MEDIA_TYPE, "The request is not JSON")
        }
        ProblemType::Invalid => (StatusCode::UNPROCESSABLE_ENTITY, "Values are out of bounds"),
        ProblemType::KeyReused => {
            (StatusCode::UNPROCESSABLE_ENTITY, "The idempotency key was already used")
        }
        ProblemType::Unavailable => {
            (StatusCode::SERVICE_UNAVAILABLE, "A part of the cluster does not answer")
        }
        ProblemType::Internal | ProblemType::Other => {
            (StatusCode::INTERNAL_SERVER_ERROR, "Internal error in the control API")
        }
    }
}

/// The `WWW-Authenticate` value that asks for a bearer token (RFC 6750).
pub(crate) const CHALLENGE: &str = "Bearer realm=\"cinderblock\"";

/// An error response.
#[derive(Debug, Clone)]
pub(crate) struct ErrorResponse(Box<Problem>);

/// The error detail for the audit line, stored in the response's extensions.
#[derive(Debug, Clone)]
pub(crate) struct AuditOutcome(pub(crate) String);

impl ErrorResponse {
    pub(crate) fn new(kind: ProblemType, detail: impl Into<String>) -> Self {
        Self::of_fields(kind, detail, Vec::new())
    }

    pub(crate) fn of_fields(
        kind: ProblemType,
        detail: impl Into<String>,
        mut errors: Vec<FieldProblem>,
    ) -> Self {
        // These texts can quote the request.
        for text in errors.iter_mut().flat_map(|error| [&mut error.field, &mut error.detail]) {
            *text = shortened(text, QUOTE_CHARS_MAX);
        }
        let detail = shortened(&detail.into(), DETAIL_CHARS_MAX);
        let (status, title) = status_and_title(kind);
        let (title, status) = (title.to_owned(), status.as_u16());
        Self(Box::new(Problem { kind, title, status, detail, errors }))
    }

    /// A 422 response for one invalid value.
    pub(crate) fn invalid(field: &str, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        let errors = vec![FieldProblem { field: field.to_owned(), detail: detail.clone() }];
        Self::of_fields(ProblemType::Invalid, format!("{field}: {detail}"), errors)
    }

    /// A conflict that the client can override by setting `field`. `detail` omits the field's name,
    /// because programs such as the CLI show it to their own users.
    fn forcible(kind: ProblemType, detail: String, field: &str, effect: &str) -> Self {
        let errors = vec![FieldProblem { field: field.to_owned(), detail: effect.to_owned() }];
        Self::of_fields(kind, detail, errors)
    }

    /// Points to `force` in the body, for a request that has no such parameter.
    pub(crate) fn with_force_in_body(mut self) -> Self {
        for error in self.0.errors.iter_mut().filter(|error| error.field == "force") {
            error.field.insert(0, '/');
        }
        self
    }

    /// Drops the advice to set `force`, for a request that cannot be forced.
    pub(crate) fn without_force(mut self) -> Self {
        if self.0.kind == ProblemType::VolumeAttached {
            self.0.errors.clear();
            self.0.detail += ": detach them first";
        }
        self
    }

    /// Says what a request has done before it failed.
    pub(crate) fn after(mut self, done: &str) -> Self {
        self.0.detail = format!("{done}: {}", self.0.detail);
        self
    }

    /// A 400 response for one malformed parameter.
    pub(crate) fn malformed(field: &str, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        let errors = vec![FieldProblem { field: field.to_owned(), detail: detail.clone() }];
        Self::of_fields(ProblemType::Malformed, format!("{field}: {detail}"), errors)
    }

    pub(crate) fn not_found(detail: impl Into<String>) -> Self {
        Self::new(ProblemType::NotFound, detail)
    }

    pub(crate) fn conflict(detail: impl Into<String>) -> Self {
        Self::new(ProblemType::Conflict, detail)
    }

    pub(crate) fn unavailable(detail: impl Into<String>) -> Self {
        Self::new(ProblemType::Unavailable, detail)
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.problem().kind == ProblemType::NotFound
    }

    pub(crate) fn problem(&self) -> &Problem {
        &self.0
    }
}

impl From<CallError> for ErrorResponse {
    fn from(error: CallError) -> Self {
        let detail = error.to_string();
        let kind = match error {
            CallError::Unavailable { .. } | CallError::Split { .. } => ProblemType::Unavailable,
            CallError::NotFound { .. } => ProblemType::NotFound,
            CallError::Invalid { .. } => ProblemType::Invalid,
            CallError::Conflict { conflict, .. } => match conflict {
                Conflict::VolumeExists | Conflict::Redirected(_) => ProblemType::VolumeExists,
                Conflict::KeyReused => ProblemType::KeyReused,
                Conflict::Attached(sessions) => {
                    let s = if sessions == 1 { "" } else { "s" };
                    let detail = match sessions {
                        // The leader names the single writer that holds the volume.
                        0 => detail,
                        _ => format!("the volume has {sessions} session{s} of clients"),
                    };
                    let force = "true ends the sessions";
                    return Self::forcible(ProblemType::VolumeAttached, detail, "force", force);
                }
                Conflict::Shrinks(size) => {
                    let size = ByteSize::new(size);
                    let detail = format!("the volume has {size:#} and would become smaller");
                    let force = "true shrinks the volume; data beyond the new size is lost";
                    return Self::forcible(ProblemType::VolumeShrinks, detail, "/force", force);
                }
                Conflict::HasSnapshots => {
                    let (kind, effect) = (ProblemType::VolumeHasSnapshots, "true deletes them too");
                    return Self::forcible(kind, detail, "with_snapshots", effect);
                }
                Conflict::SnapshotAttached => {
                    let force = "true ends the sessions";
                    return Self::forcible(ProblemType::SnapshotAttached, detail, "force", force);
                }
                Conflict::HasClones => {
                    let kind = ProblemType::SnapshotHasClones;
                    let effect = "true hides a snapshot now, and frees it with its last clone";
                    return Self::forcible(kind, detail, "when_unused", effect);
                }
                Conflict::SnapshotExists => ProblemType::SnapshotExists,
                Conflict::UpgradeRequired => ProblemType::UpgradeRequired,
                Conflict::LimitReached => ProblemType::LimitReached,
                Conflict::Other => ProblemType::Conflict,
            },
        };
        Self::new(kind, detail)
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        let (status, _) = status_and_title(self.0.kind);
        let outcome = AuditOutcome(self.0.detail.clone());
        let body = serde_json::to_vec(&self.0).unwrap_or_default();
        let mut response = (status, [(header::CONTENT_TYPE, MEDIA_TYPE)], body).into_response();
        let headers = response.headers_mut();
        match self.0.kind {
            ProblemType::Unavailable => {
                headers.insert(header::RETRY_AFTER, RETRY_AFTER_S.into());
            }
            ProblemType::Unauthorized => {
                headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static(CHALLENGE));
            }
            _ => {}
        }
        response.extensions_mut().insert(outcome);
        // The console turns the problem into a page.
        response.extensions_mut().insert(self);
        response
    }
}
