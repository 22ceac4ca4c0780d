//! The addresses of the control APIs of one cluster.

use std::fmt;
use std::str::FromStr;

const EXPECTED: &str = "expected http://HOST:PORT or https://HOST:PORT";

/// Each address costs a thread while none answers.
const ADDRESSES_MAX: usize = 64;

/// The base URL of a control API, with a path prefix if a proxy needs one. Several URLs, separated
/// by commas, name control APIs of the same cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// `None` if the user has omitted the scheme.
    is_https: Option<bool>,
    /// Host, port and prefix of each control API. Never empty.
    addresses: Vec<String>,
}

impl Server {
    /// The address that `nbdctl up` uses by default. Its control API has no TLS.
    pub fn default_address() -> Self {
        Self { is_https: Some(false), addresses: vec!["127.0.0.1:8090".to_owned()] }
    }

    /// The control APIs at these hosts and ports. `None` if the list is empty or invalid.
    pub fn with_tls_at(addresses: &[String]) -> Option<Self> {
        let list = addresses[..addresses.len().min(ADDRESSES_MAX)].join(",");
        list.parse().ok().map(Self::with_https)
    }

    /// Moves the addresses that `preferred` also has to the front, in its order.
    pub fn ordered_like(mut self, preferred: &Self) -> Self {
        let position = |address: &String| preferred.addresses.iter().position(|it| it == address);
        self.addresses.sort_by_key(|address| position(address).unwrap_or(usize::MAX));
        self
    }

    /// Supplies an omitted scheme. With a TLS directory, only an explicit `http://` is plain.
    pub fn with_default_scheme(self, has_tls: bool) -> Self {
        Self { is_https: self.is_https.or(Some(has_tls)), ..self }
    }

    pub(crate) fn with_https(self) -> Self {
        Self { is_https: Some(true), ..self }
    }

    pub fn is_https(&self) -> bool {
        self.is_https == Some(true)
    }

    /// Whether all addresses lead to this machine's loopback interface.
    pub fn is_loopback(&self) -> bool {
        let local = ["127.", "localhost:", "[::1]"];
        self.addresses.iter().all(|it| local.iter().any(|start| it.starts_with(start)))
    }

    /// Whether each address of `other` is one of these, with the same scheme.
    pub fn includes(&self, other: &Self) -> bool {
        self.is_https == other.is_https
            && other.addresses.iter().all(|it| self.addresses.contains(it))
    }

    /// Each address alone.
    pub(crate) fn each(&self) -> impl Iterator<Item = Self> {
        self.addresses
            .iter()
            .map(|it| Self { is_https: self.is_https, addresses: vec![it.clone()] })
    }

    fn parse_one(text: &str) -> Result<Self, String> {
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
        Ok(Self { is_https, addresses: vec![rest.to_owned()] })
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_https() { "https" } else { "http" };
        let urls = self.addresses.iter().map(|address| format!("{scheme}://{address}"));
        f.pad(&Vec::from_iter(urls).join(","))
    }
}

impl FromStr for Server {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.split(',').count() > ADDRESSES_MAX {
            return Err(format!("a list has at most {ADDRESSES_MAX} server addresses"));
        }
        let mut all = Self { is_https: None, addresses: Vec::new() };
        for part in text.trim_end_matches([',', ' ']).split(',').map(str::trim) {
            // A path prefix may contain a comma. After a prefix, only a scheme begins an address.
            let begun = all.addresses.pop_if(|last| last.contains('/') && !part.contains("://"));
            let one = match begun {
                Some(begun) => Self::parse_one(&format!("{begun},{part}"))?,
                None => Self::parse_one(part)?,
            };
            // Whoever can block one address must not be able to turn TLS off.
            if all.is_https.zip(one.is_https).is_some_and(|(before, next)| before != next) {
                return Err(format!("{text:?} mixes http:// and https://; use one of them"));
            }
            all.is_https = all.is_https.or(one.is_https);
            all.addresses.extend(one.addresses);
        }
        Ok(all)
    }
}

impl<'de> serde::Deserialize<'de> for Server {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        AddressList::deserialize(deserializer)?.joined().parse().map_err(serde::de::Error::custom)
    }
}

/// Addresses in a configuration file.
#[derive(Debug, Clone, serde::Deserialize)]
#[serde(untagged, expecting = "expected an address in quotes, or a list of them")]
pub enum AddressList {
    /// Separated by commas.
    Text(String),
    Array(Vec<String>),
}

impl AddressList {
    /// The addresses as a flag takes them.
    pub fn joined(self) -> String {
        match self {
            Self::Text(text) => text,
            Self::Array(addresses) => addresses.join(","),
        }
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
            ("https://a,http://b", "mixes http:// and https://"),
            ("a,,b", "http://HOST:PORT"),
            (&"a,".repeat(100), "at most 64"),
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

    #[test]
    fn commas_separate_addresses_but_not_a_path() {
        for (text, urls) in [
            ("https://a:1/, b:2,", "https://a:1 https://b:2"),
            ("[::1]:1,[::2]:1", "http://[::1]:1 http://[::2]:1"),
            ("http://a/x,y,http://b/x", "http://a/x,y http://b/x"),
        ] {
            let server: Server = text.parse().unwrap();
            assert_eq!(Vec::from_iter(server.each().map(|it| it.to_string())).join(" "), urls);
        }
    }
}
