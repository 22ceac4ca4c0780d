//! Sends problem details (RFC 9457) as HTTP responses.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use nbd_api::ProblemType;
use nbd_api::problem::MEDIA_TYPE;

use crate::limits::RETRY_AFTER_S;
use crate::service::problem::{ErrorResponse, code_and_title};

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
    ProblemType::NameTaken,
    ProblemType::Conflict,
    ProblemType::TooLarge,
    ProblemType::UnsupportedMediaType,
    ProblemType::Invalid,
    ProblemType::KeyReused,
    ProblemType::TooManyRequests,
    ProblemType::Unavailable,
    ProblemType::Internal,
];

/// The HTTP status and title of a problem type.
pub(crate) fn status_and_title(kind: ProblemType) -> (StatusCode, &'static str) {
    let (code, title) = code_and_title(kind);
    (StatusCode::from_u16(code).expect("each code has three digits"), title)
}

/// The `WWW-Authenticate` value that asks for a bearer token (RFC 6750).
pub(crate) const CHALLENGE: &str = "Bearer realm=\"cinderblock\"";

/// The error detail for the audit line, stored in the response's extensions.
#[derive(Debug, Clone)]
pub(crate) struct AuditOutcome(pub(crate) String);

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        let (status, _) = status_and_title(self.problem().kind);
        let outcome = AuditOutcome(self.problem().detail.clone());
        let body = serde_json::to_vec(self.problem()).unwrap_or_default();
        let mut response = (status, [(header::CONTENT_TYPE, MEDIA_TYPE)], body).into_response();
        let headers = response.headers_mut();
        match self.problem().kind {
            ProblemType::Unavailable | ProblemType::TooManyRequests => {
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
