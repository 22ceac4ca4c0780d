//! The text of a new `policy.toml`.

use std::fmt;

use nbd_tls::Mode;

/// The TLS policy that new directories get. It displays as the text of `policy.toml`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    pub clients: Mode,
    pub nodes: Mode,
    pub http: Mode,
    /// The URL of the control API that renews certificates.
    pub renew: Option<String>,
}

impl Policy {
    /// The same mode for all connections.
    #[must_use]
    pub const fn all(mode: Mode) -> Self {
        Self { clients: mode, nodes: mode, http: mode, renew: None }
    }

    /// The name that a renewal expects in the certificate of the control API.
    pub(crate) fn renewal_host(&self) -> Option<&str> {
        let address = self.renew.as_ref()?.strip_prefix("https://")?.split('/').next()?;
        let with_port = address.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
        Some(with_port.map_or(address, |(host, _)| host))
    }
}

impl Default for Policy {
    fn default() -> Self {
        Self { http: Mode::Allow, ..Self::all(Mode::Require) }
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# Where this process uses TLS. A change needs no restart.\n")?;
        writeln!(f, "# NBD clients: off, allow or require\nclients = \"{}\"", self.clients)?;
        writeln!(f, "# Other processes: off, allow or require\nnodes = \"{}\"", self.nodes)?;
        writeln!(f, "# HTTP and the control API: off, allow or require\nhttp = \"{}\"", self.http)?;
        if let Some(url) = &self.renew {
            let url = toml::Value::from(url.as_str());
            writeln!(f, "# The control API that renews the certificate\nrenew = {url}")?;
        }
        Ok(())
    }
}
