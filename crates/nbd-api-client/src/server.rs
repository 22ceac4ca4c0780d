//! The address of a control API.

use std::fmt;
use std::str::FromStr;

const EXPECTED: &str = "expected http://HOST:PORT or https://HOST:PORT";

/// The base URL of a control API, with a path prefix if a proxy needs one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// `None` if the user has omitted the scheme.
    is_https: Option<bool>,
    /// Host, port and prefix.
    rest: String,
}

impl Server {
    /// The address that `nbdctl up` uses by default. Its control API has no TLS.
    pub fn default_address() -> Self {
        Self { is_https: Some(false), rest: "127.0.0.1:8090".to_owned() }
    }

    /// Supplies an omitted scheme. With a TLS directory, only an explicit `http://` is plain.
    pub fn with_default_scheme(self, has_tls: bool) -> Self {
        Self { is_https: self.is_https.or(Some(has_tls)), ..self }
    }

    pub fn is_https(&self) -> bool {
        self.is_https == Some(true)
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_https() { "https" } else { "http" };
        f.pad(&format!("{scheme}://{}", self.rest))
    }
}

impl FromStr for Server {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let refuse =
            |reason: &str| Err(format!("{text:?} is not a valid server address: {reason}"));
        let (is_https, rest) = match text.split_once("://") {
            None => (None, text),
            Some(("http", rest)) => (Some(false), rest),
            Some(("https", rest)) => (Some(true), rest),
            Some(_) => return refuse(EXPECTED),
        };
        if rest.contains('@') {
            return refuse("user names and passwords are not supported; use a token");
        }
        let rest = rest.trim_end_matches('/');
        let plain = |c: char| c.is_ascii_graphic() && !"?#\\\"<>^`{|}".contains(c);
        if rest.is_empty() || rest.starts_with(['/', ':']) || !rest.chars().all(plain) {
            return refuse(EXPECTED);
        }
        let parsed = match format!("http://{rest}").parse::<ureq::http::Uri>() {
            Ok(parsed) => parsed,
            Err(error) => return refuse(&error.to_string()),
        };
        // `Uri` does not check the range of the port.
        let has_port = |authority: &ureq::http::uri::Authority| {
            authority.as_str().len() == authority.host().len()
                || authority.port_u16().is_some_and(|port| port != 0)
        };
        if parsed.authority().is_none_or(|authority| !has_port(authority)) {
            return refuse("the port must be between 1 and 65535");
        }
        Ok(Self { is_https, rest: rest.to_owned() })
    }
}

impl<'de> serde::Deserialize<'de> for Server {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_normalized() {
        for text in ["http://[::1]:8090/", "http://[::1]:8090", "[::1]:8090"] {
            assert_eq!(text.parse::<Server>().unwrap().to_string(), "http://[::1]:8090");
        }
        let below = "http://console.example/nbd".parse::<Server>().unwrap();
        assert_eq!(below.to_string(), "http://console.example/nbd");
    }

    #[test]
    fn a_tls_directory_makes_https_the_default() {
        let with = |has_tls| {
            let url = |text: &str| text.parse::<Server>().unwrap().with_default_scheme(has_tls);
            ["a:1", "http://a:1", "https://a:1"].map(|text| url(text).to_string())
        };
        assert_eq!(with(false), ["http://a:1", "http://a:1", "https://a:1"]);
        assert_eq!(with(true), ["https://a:1", "http://a:1", "https://a:1"]);
    }

    #[test]
    fn invalid_addresses_are_rejected_with_a_reason() {
        for (text, reason) in [
            ("https://", "https://HOST:PORT"),
            ("ftp://x", "http://HOST:PORT"),
            ("", "http://HOST:PORT"),
            ("http://", "http://HOST:PORT"),
            ("http://:80", "http://HOST:PORT"),
            ("http://a b", "http://HOST:PORT"),
            ("http://a/?x=1", "http://HOST:PORT"),
            ("http://me:secret@a", "use a token"),
            ("http://a:99999999", "not a valid server address"),
        ] {
            let error = text.parse::<Server>().unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
