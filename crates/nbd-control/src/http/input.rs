//! Extracts and validates query parameters, path segments and bodies. All errors in a body are
//! reported together.

mod fields;

use std::sync::{Arc, OnceLock};

use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use nbd_api::ProblemType;
use nbd_health::cluster::AllShards;
use nbd_model::ShardId;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

pub(crate) use self::fields::Fields;
use crate::limits::{ANONYMOUS_BODY_BYTES_MAX, BODY_BYTES_MAX, QUOTE_CHARS_MAX};
use crate::service::problem::{ErrorResponse, shortened};

/// The request body for the audit line. The body extractor fills it in.
#[derive(Debug, Clone, Default)]
pub(crate) struct AuditBody(pub(super) Arc<OnceLock<String>>);

impl AuditBody {
    pub(crate) fn set(&self, body: &Value) {
        // This cannot fail, because a body is read only once.
        let _ = self.0.set(shortened(&body.to_string(), QUOTE_CHARS_MAX));
    }
}

/// Decoded path segments. A segment that cannot be decoded results in 404.
#[derive(Debug)]
pub(crate) struct Segments<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for Segments<T> {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ErrorResponse> {
        match Path::<T>::from_request_parts(parts, state).await {
            Ok(Path(segments)) => Ok(Self(segments)),
            Err(rejection) => Err(ErrorResponse::not_found(rejection.body_text())),
        }
    }
}

/// Parses a shard number from a path segment.
pub(crate) fn shard(text: &str, all: &AllShards) -> Result<ShardId, ErrorResponse> {
    // Reject `+1` and `01`, so that each resource has only one URL.
    let number = text.parse().ok().filter(|number: &u32| number.to_string() == text);
    let shard = number.map(ShardId).filter(|shard| all.contains(*shard));
    let message = || format!("there is no shard {text:?}: see `nbdctl shard list`");
    shard.ok_or_else(|| ErrorResponse::not_found(message()))
}

/// Parses a replica id from a path segment.
pub(crate) fn replica(text: &str) -> Result<u64, ErrorResponse> {
    let number = text.parse().ok().filter(|number: &u64| number.to_string() == text);
    let number = number.filter(|number| *number != 0);
    number.ok_or_else(|| ErrorResponse::not_found(format!("there is no replica {text:?}")))
}

/// Query parameters. A handler declares the allowed names with [`only`](Self::only).
#[derive(Debug)]
pub(crate) struct Params(Vec<(String, String)>);

impl<S: Send + Sync> FromRequestParts<S> for Params {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ErrorResponse> {
        match Query::from_request_parts(parts, state).await {
            Ok(Query(pairs)) => Ok(Self(pairs)),
            Err(rejection) => {
                Err(ErrorResponse::new(ProblemType::Malformed, rejection.body_text()))
            }
        }
    }
}

impl Params {
    pub(crate) const fn new(pairs: Vec<(String, String)>) -> Self {
        Self(pairs)
    }

    /// Rejects unknown parameters and duplicates. Only the names in `repeatable` may occur more
    /// than once.
    pub(crate) fn only(&self, names: &[&str], repeatable: &[&str]) -> Result<(), ErrorResponse> {
        for (index, (name, _)) in self.0.iter().enumerate() {
            let name = name.as_str();
            if repeatable.contains(&name) {
                continue;
            }
            if !names.contains(&name) {
                let known = [names, repeatable].concat();
                let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                let detail = format!("unknown parameter; supported: {known}");
                return Err(ErrorResponse::malformed(name, detail));
            }
            if self.0[..index].iter().any(|(other, _)| other == name) {
                return Err(ErrorResponse::malformed(name, "must not be repeated"));
            }
        }
        Ok(())
    }

    /// Refuses all parameters.
    pub(crate) fn none(&self) -> Result<(), ErrorResponse> {
        self.only(&[], &[])
    }

    pub(crate) fn one(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(other, _)| other == name);
        found.map(|(_, value)| value.as_str())
    }

    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    /// Parses a boolean parameter, which defaults to false.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, ErrorResponse> {
        match self.one(name) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(_) => Err(ErrorResponse::malformed(name, "must be true or false")),
        }
    }

    /// The page size from `limit`.
    pub(crate) fn limit(&self) -> Result<u32, ErrorResponse> {
        use crate::limits::{PAGE_DEFAULT, PAGE_MAX};
        let Some(text) = self.one("limit") else { return Ok(PAGE_DEFAULT) };
        let limit = text.parse().ok().filter(|limit| (1..=PAGE_MAX).contains(limit));
        let detail = || format!("must be a number from 1 to {PAGE_MAX}");
        limit.ok_or_else(|| ErrorResponse::malformed("limit", detail()))
    }

    /// The decoded `cursor` parameter.
    pub(crate) fn cursor<P: DeserializeOwned>(&self) -> Result<Option<P>, ErrorResponse> {
        let Some(text) = self.one("cursor") else { return Ok(None) };
        let detail = "is not a valid cursor for this list";
        let cursor = nbd_health::paging::parse_cursor(text);
        cursor.map(Some).ok_or_else(|| ErrorResponse::malformed("cursor", detail))
    }

    /// The validated `shard` parameter.
    pub(crate) fn shard(&self, all: &AllShards) -> Result<Option<ShardId>, ErrorResponse> {
        let Some(text) = self.one("shard") else { return Ok(None) };
        let shard = text.parse().ok().map(ShardId).filter(|shard| all.contains(*shard));
        let detail = "must be the number of a shard";
        shard.map(Some).ok_or_else(|| ErrorResponse::malformed("shard", detail))
    }
}

/// A body that is a JSON object.
#[derive(Debug)]
pub(crate) struct Body(pub(crate) Fields);

/// A JSON object body that may be omitted. An empty or `null` body counts as an empty object.
#[derive(Debug)]
pub(crate) struct OptionalBody(pub(crate) Fields);

impl<S: Send + Sync> FromRequest<S> for Body {
    type Rejection = ErrorResponse;

    async fn from_request(request: Request, state: &S) -> Result<Self, ErrorResponse> {
        let is_json = is_json(request.headers());
        let (bytes, audit_body) = bytes(request, state).await?;
        object(is_json, &bytes, audit_body.as_ref()).map(Self)
    }
}

impl<S: Send + Sync> FromRequest<S> for OptionalBody {
    type Rejection = ErrorResponse;

    async fn from_request(request: Request, state: &S) -> Result<Self, ErrorResponse> {
        let is_json = is_json(request.headers());
        let (bytes, audit_body) = bytes(request, state).await?;
        if bytes.is_empty() || bytes.trim_ascii() == b"null" {
            return Ok(Self(Fields::new(Map::new())));
        }
        object(is_json, &bytes, audit_body.as_ref()).map(Self)
    }
}

async fn bytes<S: Send + Sync>(
    request: Request,
    state: &S,
) -> Result<(Bytes, Option<AuditBody>), ErrorResponse> {
    let audit_body = request.extensions().get::<AuditBody>().cloned();
    match Bytes::from_request(request, state).await {
        Ok(bytes) => {
            // Editors on Windows start a file with a byte order mark.
            let text = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
            Ok((bytes.slice_ref(text), audit_body))
        }
        Err(rejection) => Err(body_read_error(rejection.status(), rejection.body_text())),
    }
}

/// Converts a failure to read the body into an error response.
pub(super) fn body_read_error(status: StatusCode, reason: String) -> ErrorResponse {
    if status != StatusCode::PAYLOAD_TOO_LARGE {
        return ErrorResponse::new(ProblemType::Malformed, reason);
    }
    let detail = format!(
        "the body must not exceed {BODY_BYTES_MAX} bytes, or {ANONYMOUS_BODY_BYTES_MAX} bytes \
         before authentication"
    );
    ErrorResponse::new(ProblemType::TooLarge, detail)
}

/// Whether the content type is JSON or a JSON merge patch.
fn is_json(headers: &HeaderMap) -> bool {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let kind = value.and_then(|value| value.split(';').next()).unwrap_or_default();
    let kind = kind.trim().to_ascii_lowercase();
    kind == "application/json" || kind == "application/merge-patch+json"
}

fn object(
    is_json: bool,
    bytes: &[u8],
    audit_body: Option<&AuditBody>,
) -> Result<Fields, ErrorResponse> {
    if !is_json {
        let detail = "send JSON with Content-Type: application/json";
        return Err(ErrorResponse::new(ProblemType::UnsupportedMediaType, detail));
    }
    let value: Value = serde_json::from_slice(bytes).map_err(|error| {
        ErrorResponse::new(ProblemType::Malformed, format!("the body is not JSON: {error}"))
    })?;
    if let Some(audit_body) = audit_body {
        audit_body.set(&value);
    }
    match value {
        Value::Object(map) => Ok(Fields::new(map)),
        _ => Err(ErrorResponse::malformed("", "the body must be a JSON object")),
    }
}
