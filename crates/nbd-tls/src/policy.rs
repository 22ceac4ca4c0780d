//! The TLS policy, which says where TLS is off, allowed or required.

use std::fmt;
use std::net::Ipv6Addr;
use std::num::NonZeroU16;

use rustls::pki_types::ServerName;
use serde::Deserialize;

/// The content of `policy.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Policy {
    /// For NBD clients.
    pub clients: Mode,
    /// For connections between processes. With [`Mode::Off`], a node still accepts TLS.
    pub nodes: Mode,
    /// For HTTP and the control API.
    pub http: Mode,
    /// The URL of the control API that renews this process's certificate.
    pub renew: Option<String>,
}

/// Whether connections of one kind use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "toml::Value")]
pub enum Mode {
    /// Only plain connections.
    Off,
    /// Plain and TLS connections on one port.
    Allow,
    /// Only TLS connections.
    Require,
}

impl Default for Policy {
    fn default() -> Self {
        Self { clients: Mode::Require, nodes: Mode::Require, http: Mode::Allow, renew: None }
    }
}

impl Policy {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let policy: Self = toml::from_str(text).map_err(|error| {
            // The full error quotes the line, which could be a key in a misnamed file.
            let before = text.as_bytes().get(..error.span().map_or(0, |span| span.start));
            let line = before.unwrap_or_default().split(|byte| *byte == b'\n').count();
            format!("line {line}: {}", error.message().trim_end())
        })?;
        if let Some(url) = &policy.renew {
            check_url(url).map_err(|problem| {
                format!("renew {problem}: give the control API's address as https://HOST:PORT")
            })?;
        }
        Ok(policy)
    }
}

impl Mode {
    /// The value in `policy.toml`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Allow => "allow",
            Self::Require => "require",
        }
    }
}

/// The derived parser would list the values only for a wrong string, and not for `true`.
impl TryFrom<toml::Value> for Mode {
    type Error = &'static str;

    fn try_from(value: toml::Value) -> Result<Self, Self::Error> {
        let mut modes = [Self::Off, Self::Allow, Self::Require].into_iter();
        let mode = modes.find(|mode| value.as_str() == Some(mode.as_str()));
        mode.ok_or(r#"expected "off", "allow" or "require""#)
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "clients {}, nodes {}, http {}", self.clients, self.nodes, self.http)
    }
}

/// The first renewal is months away, so a mistake must show when the file is read.
fn check_url(url: &str) -> Result<(), &'static str> {
    if url.contains(char::is_whitespace) {
        return Err("contains a space");
    }
    let address = url.strip_prefix("https://").ok_or("is not an https:// URL")?;
    let address = address.trim_end_matches('/');
    if address.contains(['/', '?', '#', '@']) {
        return Err("has a path, a query or a user");
    }
    let with_port = address.rsplit_once(':').filter(|_| !address.ends_with(']'));
    let (host, port) = with_port.unwrap_or((address, "443"));
    port.parse::<NonZeroU16>().map_err(|_| "has no valid port")?;
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(bare) => bare.parse::<Ipv6Addr>().is_ok(),
        None => !host.contains(':') && ServerName::try_from(host).is_ok(),
    };
    is_host.then_some(()).ok_or("has no valid host")
}
