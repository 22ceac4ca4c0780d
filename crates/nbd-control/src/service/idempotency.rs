//! The key that makes a request safe to retry.

use utoipa::IntoParams;

/// The idempotency key of one request.
#[derive(Debug, IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct IdempotencyKey {
    /// A unique key that makes the request safe to retry: 1 to 255 visible characters.
    #[param(rename = "Idempotency-Key", max_length = 255, pattern = "^[!-~]+$")]
    pub(crate) given: Option<String>,
}

impl IdempotencyKey {
    /// The client's key, or a new random one. Internal retries then take effect only once, too.
    pub(crate) fn or_random(&self) -> String {
        self.given.clone().unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()))
    }

    /// Whether the client has repeated its request. `repeated` says that the shard knew the key.
    /// With a random key, that was an internal retry.
    pub(crate) const fn is_retry(&self, repeated: bool) -> bool {
        repeated && self.given.is_some()
    }
}
