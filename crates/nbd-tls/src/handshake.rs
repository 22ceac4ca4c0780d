//! The TLS handshake, as server and as client. Callers set the deadline.
//!
//! Sessions are never resumed. Each handshake therefore checks the peer's certificate against the
//! files in effect.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::client::{Resumption, verify_server_name};
use rustls::pki_types::ServerName;
use rustls::server::{ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};
use tokio::net::TcpStream;

use crate::limits::ALERT_LINGER;
use crate::loaded::Loaded;
use crate::pinned::SERVER_NAME;
use crate::records::Records;
use crate::stream::Secured;
use crate::verify::{Presented, Verifier, provider, time_defect};
use crate::{BoxFuture, Certificate, Reason, Refusal, Role, Stream, Tls, local};

/// The first byte of every TLS connection. Ports that also accept plain connections peek at it.
pub const FIRST_BYTE: u8 = 0x16;

/// The kind of a listening port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// Needs the certificate of a client or an administrator.
    Nbd,
    /// Needs a certificate with any role. Offers [`Protocol::Grpc`] and [`Protocol::Relay`].
    Node,
    /// A certificate is optional, but must be valid. Presents `http-cert.pem` to clients that ask
    /// for one of its names.
    Http,
}

/// What a client speaks inside TLS. ALPN announces it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Has no ALPN name, because STARTTLS precedes the handshake.
    Nbd,
    Grpc,
    Relay,
    /// HTTP/1.1. Only this protocol also trusts the system's CAs.
    Http,
}

impl Port {
    pub(crate) fn admits(self, role: Role) -> bool {
        match self {
            // A control API makes backups and restores.
            Self::Nbd => role.may_attach() || role == Role::Control,
            Self::Node => role != Role::None,
            Self::Http => true,
        }
    }

    const fn protocols(self) -> &'static [Protocol] {
        match self {
            Self::Nbd => &[],
            Self::Node => &[Protocol::Grpc, Protocol::Relay],
            Self::Http => &[Protocol::Http],
        }
    }
}

impl Protocol {
    const fn alpn(self) -> Option<&'static [u8]> {
        match self {
            Self::Nbd => None,
            Self::Grpc => Some(b"h2"),
            Self::Relay => Some(b"cinderblock-relay"),
            Self::Http => Some(b"http/1.1"),
        }
    }

    fn from_alpn(name: &[u8]) -> Option<Self> {
        [Self::Grpc, Self::Relay, Self::Http].into_iter().find(|known| known.alpn() == Some(name))
    }
}

fn alpn_names(protocols: &[Protocol]) -> Vec<Vec<u8>> {
    protocols.iter().filter_map(|protocol| protocol.alpn()).map(<[u8]>::to_vec).collect()
}

/// A handshake that has not begun.
pub(crate) struct Handshake {
    pub(crate) connection: Connection,
    pub(crate) presented: Presented,
}

impl Tls {
    /// Performs the server's handshake. The caller must not have read any byte of it.
    #[must_use]
    pub fn accept(&self, tcp: TcpStream, port: Port) -> BoxFuture<'_, Result<Stream, Refusal>> {
        Box::pin(async move {
            let local = tcp.local_addr().ok().map(|address| address.ip().to_canonical());
            let handshake = Handshake::server(self.loaded(), port, local);
            let handshake = handshake.map_err(|error| Refusal::from_rustls(&error))?;
            let presented = Arc::clone(&handshake.presented);
            let stream = self.secure(tcp, handshake).await?;
            // Processes never wait, because they bring each other the revocations.
            if let Some(peer) = presented.get().filter(|peer| peer.identity.role.may_attach()) {
                self.wait_while_held().await;
                if self.is_revoked(peer) {
                    let mut refusal = Refusal::from(Reason::Revoked);
                    refusal.peer = Some(peer.identity.clone());
                    return Err(refusal);
                }
            }
            Ok(stream)
        })
    }

    /// Performs the client's handshake. The server's certificate must contain `name`, which is a
    /// DNS name or an IP address.
    ///
    /// The server may still refuse this side's certificate. The first read, or
    /// [`Stream::confirmed`], reports that.
    #[must_use]
    pub fn connect(
        &self,
        tcp: TcpStream,
        name: &str,
        protocol: Protocol,
    ) -> BoxFuture<'_, Result<Stream, Refusal>> {
        let handshake = Handshake::client(self.loaded(), name, protocol);
        Box::pin(async move { self.secure(tcp, handshake?).await })
    }

    async fn secure(&self, mut tcp: TcpStream, handshake: Handshake) -> Result<Stream, Refusal> {
        let Handshake { connection, presented } = handshake;
        let is_server = matches!(connection, Connection::Server(_));
        let mut records = Records::new(connection);
        if let Err(error) = records.handshake(&tcp).await {
            let refusal = refusal(&error, &presented);
            if refusal.reason != Reason::Closed && !refusal.by_peer {
                let _ = tokio::time::timeout(ALERT_LINGER, discard_input(tcp)).await;
            }
            return Err(refusal);
        }
        let is_plain = local::end_encryption(&mut tcp, is_server).await;
        records.is_plain = is_plain.map_err(|error| refusal(&error, &presented))?;
        let protocol = records.alpn().and_then(Protocol::from_alpn);
        let secured = Arc::new(Secured::new(tcp, records, presented.get().cloned(), protocol));
        self.register(&secured);
        Ok(Stream::secured(secured))
    }
}

impl Handshake {
    fn server(
        loaded: Arc<Loaded>,
        port: Port,
        local: Option<IpAddr>,
    ) -> Result<Self, rustls::Error> {
        let presented = Presented::default();
        let verifier = Verifier::of_clients(port, Arc::clone(&loaded), Arc::clone(&presented));
        let mut config = ServerConfig::builder_with_provider(Arc::clone(provider()))
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(Arc::new(OwnCertificate { loaded, port, local }));
        config.alpn_protocols = alpn_names(port.protocols());
        config.ignore_client_order = true;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Self { connection: ServerConnection::new(Arc::new(config))?.into(), presented })
    }

    pub(crate) fn client(
        loaded: Arc<Loaded>,
        name: &str,
        protocol: Protocol,
    ) -> Result<Self, Refusal> {
        let name = if loaded.servers.are_named() { name } else { SERVER_NAME };
        // URLs put an IPv6 address in brackets.
        let bare = name.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(bare.to_owned()).map_err(|_| {
            let detail = format_args!("{name:?} is neither a DNS name nor an IP address");
            Refusal::with_detail(Reason::WrongName, &detail)
        })?;
        let failed = |error| Refusal::from_rustls(&error);
        let presented = Presented::default();
        let own = loaded.own.as_ref().map(|own| Arc::clone(&own.certified));
        let verifier = Verifier::of_servers(protocol, loaded, Arc::clone(&presented));
        let builder = ClientConfig::builder_with_provider(Arc::clone(provider()))
            .with_safe_default_protocol_versions()
            .map_err(failed)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match own {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = alpn_names(&[protocol]);
        config.resumption = Resumption::disabled();
        let connection = ClientConnection::new(Arc::new(config), name).map_err(failed)?;
        Ok(Self { connection: connection.into(), presented })
    }
}

pub(crate) fn refusal(error: &std::io::Error, presented: &Presented) -> Refusal {
    let mut refusal = Refusal::from_io(error);
    refusal.peer = presented.get().map(|certificate| certificate.identity.clone());
    if refusal.reason == Reason::ForeignCa && !refusal.by_peer {
        refusal.detail = presented.get().map(Certificate::describe_issuer);
    }
    refusal
}

async fn discard_input(mut tcp: TcpStream) -> std::io::Result<u64> {
    tokio::io::AsyncWriteExt::shutdown(&mut tcp).await?;
    tokio::io::copy(&mut tcp, &mut tokio::io::sink()).await
}

/// Selects the certificate that a server presents.
#[derive(Debug)]
struct OwnCertificate {
    loaded: Arc<Loaded>,
    port: Port,
    /// The address that the client has connected to. A client sends no name for an address.
    local: Option<IpAddr>,
}

impl OwnCertificate {
    /// `http-cert.pem`, if the client must get it.
    fn public(&self, name: Option<&str>) -> Option<&Arc<CertifiedKey>> {
        let public = self.loaded.http.as_ref().filter(|_| self.port == Port::Http)?;
        let name = match name {
            Some(name) => ServerName::try_from(name).ok()?,
            None => ServerName::from(self.local?),
        };
        // Renewals and nbdctl must not fail only because the certificate for browsers has expired.
        let is_replaced = time_defect(&public.certificate).is_some()
            && self.loaded.own.as_ref().is_some_and(|own| has_name(&own.certified, &name));
        (has_name(&public.certified, &name) && !is_replaced).then_some(&public.certified)
    }
}

fn has_name(certified: &CertifiedKey, name: &ServerName<'_>) -> bool {
    let leaf = certified.cert.first().and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
    leaf.is_some_and(|leaf| verify_server_name(&leaf, name).is_ok())
}

impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let own = self.loaded.own.as_ref().map(|own| &own.certified);
        self.public(hello.server_name()).or(own).cloned()
    }
}
