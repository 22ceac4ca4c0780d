//! Paths and parameters of requests.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// All but the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// An API path with query parameters. Segments and values are percent-encoded, so a volume name may
/// contain any character.
#[derive(Debug, Clone)]
pub struct Url {
    path: String,
    parameters: String,
    /// The object of the request, for hints. By default, it is the first appended segment.
    subject: Option<String>,
}

impl Url {
    /// A path below [`nbd_api::PREFIX`] that needs no encoding: `/volumes`.
    pub fn new(path: &str) -> Self {
        Self {
            path: format!("{}{path}", nbd_api::PREFIX),
            parameters: String::new(),
            subject: None,
        }
    }

    /// The metrics of the control API itself.
    pub fn metrics() -> Self {
        Self { path: "/metrics".to_owned(), parameters: String::new(), subject: None }
    }

    /// Appends a path segment.
    pub fn then(mut self, segment: impl ToString) -> Self {
        let segment = segment.to_string();
        self.path.push('/');
        match segment.as_str() {
            // Encode the dots, so that proxies do not resolve them as a relative path.
            "." | ".." => self.path += &segment.replace('.', "%2E"),
            segment => self.path.extend(utf8_percent_encode(segment, ENCODED)),
        }
        self.subject.get_or_insert(segment);
        self
    }

    /// Gives the name of an object that the path has only as an id.
    pub fn about(self, name: &str) -> Self {
        Self { subject: Some(name.to_owned()), ..self }
    }

    pub fn subject(&self) -> Option<&str> {
        self.subject.as_deref()
    }

    /// Appends a query parameter.
    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.parameters.push(if self.parameters.is_empty() { '?' } else { '&' });
        self.parameters += name;
        self.parameters.push('=');
        self.parameters.extend(utf8_percent_encode(&value.to_string(), ENCODED));
        self
    }

    /// Appends a query parameter if `value` is set.
    pub fn with_some(self, name: &str, value: Option<impl ToString>) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// The encoded path and query.
    pub fn text(&self) -> String {
        format!("{}{}", self.path, self.parameters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_encoded() {
        let url = Url::new("/volumes").then("a/b c%").with("label", "k=v&w").with("limit", 5);
        assert_eq!(url.text(), "/api/v1/volumes/a%2Fb%20c%25?label=k%3Dv%26w&limit=5");
        assert_eq!(Url::new("/volumes").then("..").text(), "/api/v1/volumes/%2E%2E");
        assert_eq!(Url::new("/v").then("aZ9-._~+*").text(), "/api/v1/v/aZ9-._~%2B%2A");
        let none = Url::new("/x").with_some("a", None::<u32>);
        assert_eq!(none.text(), "/api/v1/x");
        assert_eq!(Url::new("/v").then("ä").text(), "/api/v1/v/%C3%A4");
    }
}
