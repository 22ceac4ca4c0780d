//! The caller's side of a new connection to a node port.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nbd_model::NodeName;
use nbd_net::{AddressCheck, Connector};
use nbd_tls::{Mode, Protocol, Reason, Refusal, Role, Stream, any_node_dns_name, node_dns_name};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tracing::warn;

use super::plain::{Peer, PlainReason};
use super::{NodeConnection, OwnRole, RELAY_ACCEPTED, Security, Shared};
use crate::error::TlsFailed;
use crate::limits::{CONNECT_TIMEOUT, HANDSHAKE_TIMEOUT};
use crate::{BoxFuture, strip_os_error_codes};

/// The node that a caller wants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Callee {
    /// `host:port`.
    pub address: String,
    /// The name that the certificate must have. `None` accepts any node of the cluster.
    pub node: Option<NodeName>,
}

/// Why there is no TLS connection.
pub(super) enum Failure {
    /// A plain connection would fail too.
    Unreachable(io::Error),
    Tls(PlainReason),
}

impl Security {
    /// The time that a caller must allow for a new connection.
    #[must_use]
    pub fn connect_timeout(&self) -> Duration {
        // A failed handshake can lie between two TCP connections.
        if self.has_tls() { 2 * CONNECT_TIMEOUT + HANDSHAKE_TIMEOUT } else { CONNECT_TIMEOUT }
    }

    /// Opens the connection for a relay. The caller enforces [`Self::connect_timeout`].
    ///
    /// # Errors
    /// The node is unreachable, or TLS is required and fails.
    #[must_use]
    pub fn connect_relay<'a>(
        &'a self,
        connector: &'a Connector,
        callee: &'a Callee,
    ) -> BoxFuture<'a, io::Result<NodeConnection>> {
        Box::pin(async move { Ok(self.connect(connector, callee, Protocol::Relay).await?.0) })
    }

    pub(crate) async fn connect(
        &self,
        connector: &Connector,
        callee: &Callee,
        protocol: Protocol,
    ) -> io::Result<(NodeConnection, AddressCheck)> {
        let Some(shared) = &self.0 else {
            let (tcp, check) = dial(connector, callee, protocol).await?;
            return Ok((tcp.into(), check));
        };
        let reason = if shared.mode() == Mode::Off {
            PlainReason::new("off", "the policy for nodes is \"off\"")
        } else {
            match shared.try_tls(connector, callee, protocol).await {
                Ok((stream, check)) => return Ok((NodeConnection::new(stream, None), check)),
                Err(Failure::Unreachable(error)) => return Err(error),
                Err(Failure::Tls(reason)) => shared.fall_back(callee, reason)?,
            }
        };
        let (tcp, check) = dial_in_time(connector, callee, protocol).await?;
        let entry = Arc::clone(shared).list_plain(Peer::Callee(callee.clone()), reason);
        Ok((NodeConnection::new(tcp.into(), Some(entry)), check))
    }
}

impl Shared {
    /// Returns a connection once both sides have accepted each other's certificate.
    pub(super) async fn try_tls(
        &self,
        connector: &Connector,
        callee: &Callee,
        protocol: Protocol,
    ) -> Result<(Stream, AddressCheck), Failure> {
        let dialed = dial_in_time(connector, callee, protocol).await;
        let (tcp, check) = dialed.map_err(Failure::Unreachable)?;
        self.check_own_certificate().map_err(Failure::Tls)?;
        let late = |_| {
            let text = "the TLS handshake timed out; if the node runs, check the MTU of the link";
            let reason = PlainReason::new("timeout", text);
            Err(PlainReason { is_refusal: false, ..reason })
        };
        let stream = timeout(HANDSHAKE_TIMEOUT, self.handshake(tcp, callee, protocol)).await;
        Ok((stream.unwrap_or_else(late).map_err(Failure::Tls)?, check))
    }

    async fn handshake(
        &self,
        tcp: TcpStream,
        callee: &Callee,
        protocol: Protocol,
    ) -> Result<Stream, PlainReason> {
        let name = match &callee.node {
            Some(node) => node_dns_name(node.as_str(), self.cluster.as_str()),
            None => any_node_dns_name(self.cluster.as_str()),
        };
        tcp.set_nodelay(true).map_err(|_| Refusal::from(Reason::Closed))?;
        // Anybody can send an alert before the handshake has verified the server.
        let unverified = |it: Refusal| PlainReason { is_revoked: false, ..it.into() };
        let mut stream = self.tls.connect(tcp, &name, protocol).await.map_err(unverified)?;
        // Another CA than `nbdctl ca` might put the name of a node into any certificate.
        if stream.peer().is_none_or(|peer| peer.role != Role::Node) {
            return Err(Refusal::from(Reason::NoRights).into());
        }
        stream.confirmed().await?;
        if protocol == Protocol::Relay && stream.read_u8().await.ok() != Some(RELAY_ACCEPTED) {
            return Err(Refusal::from(Reason::Protocol).into());
        }
        Ok(stream)
    }

    /// Nodes complete a handshake with the certificate of another process, but refuse the calls.
    /// With `allow`, a directory that was copied to the wrong machine must stop nothing.
    fn check_own_certificate(&self) -> Result<(), PlainReason> {
        let (role, name) = match &self.role {
            OwnRole::Node(node) => (Role::Node, Some(node.as_str())),
            OwnRole::Balancer => (Role::Balancer, None),
            OwnRole::Control => (Role::Control, None),
            OwnRole::Operator => return Ok(()),
        };
        let Some(own) = self.tls.certificate().map(|own| own.identity) else { return Ok(()) };
        if own.role == role && name.is_none_or(|name| name == own.name) {
            return Ok(());
        }
        let wanted = name.unwrap_or(role.as_str());
        let text = format!("this process has the certificate of {own}; give it that of {wanted}");
        Err(PlainReason::new("wrong_directory", &text))
    }

    /// Logs a failed handshake, and returns its reason if the caller may connect plain.
    fn fall_back(&self, callee: &Callee, reason: PlainReason) -> io::Result<PlainReason> {
        let (address, why, forbidden) = (&callee.address, &reason.text, self.forbids_plain());
        if self.is_news(&format!("{address} {} {forbidden}", reason.label)) {
            let next = if forbidden { "TLS is required" } else { "connecting without TLS" };
            warn!(address, why, "TLS to a node failed: {next}");
        }
        if forbidden {
            let PlainReason { text, is_refusal, is_revoked, .. } = reason;
            return Err(io::Error::other(TlsFailed { text, is_refusal, is_revoked }));
        }
        Ok(reason)
    }
}

impl From<Refusal> for PlainReason {
    fn from(refusal: Refusal) -> Self {
        // A node without TLS answers with HTTP/2 or closes the connection, whichever comes first.
        if matches!(refusal.reason, Reason::NotTls | Reason::Closed) {
            let text = "the node does not answer with TLS; if it is running, start it with --tls";
            let is_refusal = refusal.reason == Reason::NotTls;
            return Self { is_refusal, ..Self::new(Reason::NotTls.label(), text) };
        }
        let is_revoked = refusal.by_peer && refusal.reason == Reason::Revoked;
        let text = strip_os_error_codes(&refusal.to_string());
        Self { is_revoked, ..Self::new(refusal.reason.label(), &text) }
    }
}

async fn dial_in_time(
    connector: &Connector,
    callee: &Callee,
    protocol: Protocol,
) -> io::Result<(TcpStream, AddressCheck)> {
    let dialed = timeout(CONNECT_TIMEOUT, dial(connector, callee, protocol)).await;
    dialed.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

async fn dial(
    connector: &Connector,
    callee: &Callee,
    protocol: Protocol,
) -> io::Result<(TcpStream, AddressCheck)> {
    if protocol == Protocol::Relay {
        // A node that does not lead ends the relay, so a stale address needs no check.
        return Ok((connector.connect(&callee.address).await?, AddressCheck::default()));
    }
    Ok(connector.connect_revalidating(&callee.address).await?.into_parts())
}
