//! Clients without a TLS directory, such as those that know only the hash of their cluster's CA.

use std::sync::Arc;

use crate::{Certificate, Tls, verify};

/// No `http-cert.pem` has this name, so a server presents the certificate of its own CA.
pub(crate) const SERVER_NAME: &str = "join.cinderblock.internal";

/// The servers that a client accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Servers {
    /// Those with a trusted certificate for the name that the client has called.
    Named,
    /// The same, but the system's CAs do not count.
    NamedByOwnCas,
    /// Those to which a CA of this client has given the role `control`, under any name.
    ControlApis,
    All,
}

impl Servers {
    pub(crate) const fn are_named(self) -> bool {
        matches!(self, Self::Named | Self::NamedByOwnCas)
    }
}

impl Tls {
    /// A client that verifies nothing. It may only fetch what the caller checks in another way.
    #[must_use]
    pub fn unverified() -> Self {
        Self::without_directory(verify::no_authorities(), Servers::All)
    }

    /// A client that accepts only the control APIs of `cas`. The system's CAs do not count.
    #[must_use]
    pub fn pinned(cas: Vec<Certificate>) -> Self {
        Self::with_cas(cas, Servers::ControlApis)
    }

    /// A client for a server of another product. It checks the name, and trusts only `cas`.
    #[must_use]
    pub fn trusting(cas: Vec<Certificate>) -> Self {
        Self::with_cas(cas, Servers::NamedByOwnCas)
    }

    fn with_cas(cas: Vec<Certificate>, servers: Servers) -> Self {
        let mut authorities = verify::no_authorities();
        Arc::make_mut(&mut authorities.roots)
            .add_parsable_certificates(cas.iter().map(|ca| ca.der.as_slice().into()));
        authorities.certificates = cas;
        Self::without_directory(authorities, servers)
    }
}
