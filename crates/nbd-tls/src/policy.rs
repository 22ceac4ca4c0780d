//! The TLS policy, which says where TLS is off, allowed or required.

use std::fmt;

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
#[serde(rename_all = "lowercase")]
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
        if policy.renew.as_ref().is_some_and(|url| !url.starts_with("https://")) {
            return Err("renew is not an https:// URL: give the address of the control API".into());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_keys_have_their_defaults() {
        let policy = Policy::parse("clients = 'off'\r\nrenew = 'https://control'\r\n").unwrap();
        assert_eq!(policy.to_string(), "clients off, nodes require, http allow");
        assert_eq!(policy.renew.as_deref(), Some("https://control"));
    }

    #[test]
    fn errors_name_the_mistake() {
        for (text, expected) in [
            ("http = 'off'\nclient = 'off'", "line 2: unknown field `client`"),
            ("clients = 'yes'", "expected one of `off`, `allow`, `require`"),
            ("renew = 'http://control'", "not an https:// URL"),
        ] {
            let error = Policy::parse(text).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
