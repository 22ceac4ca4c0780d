//! The header `Idempotency-Key`, which makes a request safe to retry.

use axum::http::{HeaderMap, StatusCode};
use nbd_access::Principal;
use nbd_api::IDEMPOTENCY_KEY;
use utoipa::IntoParams;
use xxhash_rust::xxh3::xxh3_128;

use super::problem::ErrorResponse;
use crate::limits::KEY_MAX;

/// The idempotency key of one request.
#[derive(Debug, IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct IdempotencyKey {
    /// A unique key that makes the request safe to retry: 1 to 255 visible characters.
    #[param(rename = "Idempotency-Key", max_length = 255, pattern = "^[!-~]+$")]
    given: Option<String>,
}

impl IdempotencyKey {
    pub(super) fn parse(headers: &HeaderMap, caller: &Principal) -> Result<Self, ErrorResponse> {
        let Some(value) = headers.get(IDEMPOTENCY_KEY) else { return Ok(Self { given: None }) };
        let key = value.to_str().unwrap_or_default();
        if (1..=KEY_MAX).contains(&key.len()) && key.bytes().all(|byte| byte.is_ascii_graphic()) {
            // Each project has its own keys. No caller can send the space, and the hash keeps
            // the length within the limit.
            let key = match &caller.project {
                Some(project) => format!("{project} {:032x}", xxh3_128(key.as_bytes())),
                None => key.to_owned(),
            };
            return Ok(Self { given: Some(key) });
        }
        Err(ErrorResponse::invalid(IDEMPOTENCY_KEY, "must be 1 to 255 visible ASCII characters"))
    }

    /// The client's key, or a new random one. Internal retries then take effect only once, too.
    pub(super) fn or_random(&self) -> String {
        self.given.clone().unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()))
    }

    /// Whether the client has repeated its request. `repeated` says that the shard knew the key.
    /// With a random key, that was an internal retry.
    pub(super) const fn is_retry(&self, repeated: bool) -> bool {
        repeated && self.given.is_some()
    }

    /// The status of a successful creation.
    pub(super) const fn creation_status(&self, repeated: bool) -> StatusCode {
        if self.is_retry(repeated) { StatusCode::OK } else { StatusCode::CREATED }
    }
}
