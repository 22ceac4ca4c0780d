//! Builds the URLs in responses.

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use serde::Serialize;

/// Builds a JSON response with a `Location` header.
pub(super) fn with_location<T: Serialize>(
    status: StatusCode,
    location: String,
    body: T,
) -> Response {
    (status, [(header::LOCATION, location)], Json(body)).into_response()
}

/// Percent-encodes a path segment. `.` and `..` are encoded too, so that they are not resolved as
/// relative paths.
pub(super) fn percent_encode(segment: &str) -> String {
    use std::fmt::Write as _;
    if matches!(segment, "." | "..") {
        return segment.replace('.', "%2E");
    }
    let mut text = String::with_capacity(segment.len());
    for byte in segment.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            text.push(char::from(byte));
        } else {
            let infallible = write!(text, "%{byte:02X}");
            debug_assert!(infallible.is_ok(), "writing to a String cannot fail");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_segments_are_escaped() {
        assert_eq!(percent_encode("a/b .é"), "a%2Fb%20.%C3%A9");
        assert_eq!(
            (percent_encode(".").as_str(), percent_encode("..").as_str()),
            ("%2E", "%2E%2E")
        );
    }
}
