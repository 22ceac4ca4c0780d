//! The header `Idempotency-Key`, which makes a request safe to retry.

use axum::http::{HeaderMap, StatusCode};
use nbd_access::Principal;
use nbd_api::IDEMPOTENCY_KEY;
use xxhash_rust::xxh3::xxh3_128;

use crate::limits::KEY_MAX;
use crate::service::idempotency::IdempotencyKey;
use crate::service::problem::ErrorResponse;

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

    /// The status of a successful creation.
    pub(super) const fn creation_status(&self, repeated: bool) -> StatusCode {
        if self.is_retry(repeated) { StatusCode::OK } else { StatusCode::CREATED }
    }
}
