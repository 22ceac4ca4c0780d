//! Builds the URLs in responses.

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;

/// All but the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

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
    if matches!(segment, "." | "..") {
        return segment.replace('.', "%2E");
    }
    utf8_percent_encode(segment, ENCODED).to_string()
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
