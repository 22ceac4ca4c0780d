//! `host:port`, with a host name or an IP address.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use nbd_net::own_address::is_nat_address;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A host (name, IPv4 address, or IPv6 address in brackets) and a port.
///
/// Parsing does not resolve names. In compose and Kubernetes, a peer's name may only become
/// resolvable after this process has started.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostPort {
    host: String,
    port: u16,
}

/// A text that is not `host:port`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidAddress {
    #[error("it has no port; write host:port, as in 10.0.0.5:10809 or nbd-1-1:10809")]
    NoPort,
    #[error("its port is not a number from 0 to 65535")]
    BadPort,
    #[error("its host is not a host name, an IPv4 address or an IPv6 address in brackets")]
    BadHost,
}

/// Longest host name, from RFC 1035.
const HOST_BYTES_MAX: usize = 253;

impl HostPort {
    /// Uses the node's name as the host. Every valid node name is a valid host name.
    #[must_use]
    pub fn of_node(node: &nbd_model::NodeName, port: u16) -> Self {
        Self { host: node.as_str().to_owned(), port }
    }

    /// Parses the address of an NBD server. A host alone means the standard port.
    ///
    /// # Errors
    /// The text is neither a host nor `host:port`.
    pub fn parse_nbd(text: &str) -> Result<Self, InvalidAddress> {
        Self::parse_with_default(text, super::NBD_PORT)
    }

    /// Parses an address, in which a host alone means `port`.
    ///
    /// # Errors
    /// The text is neither a host nor `host:port`.
    pub fn parse_with_default(text: &str, port: u16) -> Result<Self, InvalidAddress> {
        // A number alone is probably meant as a port.
        if is_host(text) && text.parse::<u64>().is_err() {
            return Ok(Self { host: text.to_owned(), port });
        }
        if text.contains(':') { text.parse() } else { Err(InvalidAddress::BadHost) }
    }

    /// The wildcard address, which listens on all IPv6 and IPv4 interfaces.
    #[must_use]
    pub fn any(port: u16) -> Self {
        Self { host: format!("[{}]", Ipv6Addr::UNSPECIFIED), port }
    }

    /// The address to bind so that other processes can connect to `self`.
    ///
    /// Host names other than `localhost` become the wildcard address, because a name does not
    /// identify an interface. A name can have several addresses, and Debian maps a machine's own
    /// name to 127.0.1.1. So does the public address of a machine behind NAT.
    #[must_use]
    pub fn to_listen(&self) -> Self {
        let is_ip = self.host.starts_with('[') || self.host.parse::<Ipv4Addr>().is_ok();
        let is_local = self.host == "localhost" || self.host.ends_with(".localhost");
        let is_public = self.host.trim_matches(['[', ']']).parse().is_ok_and(is_nat_address);
        if (is_ip && !is_public) || is_local { self.clone() } else { Self::any(self.port) }
    }

    /// The host as written, including brackets. Use `to_string()` for `bind` and `connect`.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port; 0 lets the system choose one to listen on.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }
}

impl FromStr for HostPort {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let (host, port) = text.rsplit_once(':').ok_or(InvalidAddress::NoPort)?;
        if port.is_empty() || !port.bytes().all(|b| b.is_ascii_digit()) {
            return Err(InvalidAddress::BadPort);
        }
        let port = port.parse().map_err(|_| InvalidAddress::BadPort)?;
        if !is_host(host) {
            return Err(InvalidAddress::BadHost);
        }
        Ok(Self { host: host.to_owned(), port })
    }
}

fn is_host(host: &str) -> bool {
    if let Some(inner) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return inner.parse::<Ipv6Addr>().is_ok();
    }
    // Four numbers must form a valid IPv4 address. Otherwise a typo such as 10.0.0.256 would pass
    // as a host name, and its lookup would be retried forever.
    let is_number = |part: &str| part.bytes().all(|b| b.is_ascii_digit());
    if host.split('.').count() == 4 && host.split('.').all(is_number) {
        return host.parse::<Ipv4Addr>().is_ok();
    }
    let name_byte = |b: u8| b.is_ascii_alphanumeric() || b"._-".contains(&b);
    !host.is_empty() && host.len() <= HOST_BYTES_MAX && host.bytes().all(name_byte)
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}:{}", self.host, self.port))
    }
}

impl Serialize for HostPort {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for HostPort {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(|problem| {
            serde::de::Error::custom(format_args!("{text:?} is not an address: {problem}"))
        })
    }
}
