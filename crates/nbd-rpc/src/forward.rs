//! Calls of the service `Session` that the called node passes on to the shard's leader.

use tonic::Request;
use tonic::metadata::AsciiMetadataValue;

/// Metadata key that asks for forwarding. Nodes of earlier releases ignore it.
const FORWARD_KEY: &str = "cinderblock-forward";

/// Builds a request. With `forward`, a node that does not lead passes it on to the leader.
pub fn forward_if<T>(forward: bool, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if forward {
        request.metadata_mut().insert(FORWARD_KEY, AsciiMetadataValue::from_static("1"));
    }
    request
}

/// Whether the caller asks for forwarding.
#[must_use]
pub fn asks_to_forward<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(FORWARD_KEY)
}
