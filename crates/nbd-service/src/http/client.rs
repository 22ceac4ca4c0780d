//! A blocking HTTP client that uses a TLS directory for `https://` URLs.
//!
//! ureq's own TLS knows no revocations, and does not follow changed files.

use std::fmt;
use std::io::{Read as _, Write as _};
use std::sync::Arc;

use nbd_net::own_address;
use nbd_tls::{BlockingStream, Protocol, Refusal, Tls};
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, Either, LazyBuffers, NextTimeout, TcpConnector,
    Transport, TransportAdapter,
};
use ureq::{Agent, Error};

/// Creates a client that supports no web proxy. If a handshake fails, the request fails: the client
/// never falls back to plain HTTP.
#[must_use]
pub fn agent(config: Config, tls: Tls) -> Agent {
    let connector = TcpConnector::default().chain(TlsConnector(tls));
    Agent::with_parts(config, connector, NatResolver::default())
}

/// The failed handshake behind an error of an [`agent`]. The server has then seen no request.
#[must_use]
pub fn refusal(error: &Error) -> Option<Refusal> {
    if let Error::Io(error) = error { Refusal::of(error) } else { None }
}

/// Leads the public address of a machine behind NAT to loopback.
#[derive(Debug, Default)]
struct NatResolver(DefaultResolver);

impl Resolver for NatResolver {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, Error> {
        let mut found = self.0.resolve(uri, config, timeout)?;
        found.iter_mut().for_each(|address| *address = own_address::reachable(*address));
        Ok(found)
    }
}

#[derive(Debug)]
struct TlsConnector(Tls);

struct TlsTransport {
    stream: BlockingStream<TransportAdapter>,
    buffers: LazyBuffers,
}

impl<Tcp: Transport> Connector<Tcp> for TlsConnector {
    type Out = Either<Tcp, TlsTransport>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        tcp: Option<Tcp>,
    ) -> Result<Option<Self::Out>, Error> {
        let Some(tcp) = tcp else { return Ok(None) };
        if !details.needs_tls() {
            return Ok(Some(Either::A(tcp)));
        }
        let tcp: Box<dyn Transport> = Box::new(tcp);
        let mut tcp = TransportAdapter::new(tcp, Arc::clone(&details.current_time));
        tcp.set_timeout(details.timeout);
        let host = details.uri.host().unwrap_or_default();
        let stream = self.0.connect_blocking(tcp, host, Protocol::Http);
        let stream = stream.map_err(|refusal| Error::Io(refusal.into()))?;
        let config = details.config;
        let buffers = LazyBuffers::new(config.input_buffer_size(), config.output_buffer_size());
        Ok(Some(Either::B(TlsTransport { stream, buffers })))
    }
}

impl Transport for TlsTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.stream.get_mut().set_timeout(timeout);
        self.stream.write_all(&self.buffers.output()[..amount])?;
        Ok(self.stream.flush()?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.stream.get_mut().set_timeout(timeout);
        let amount = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(amount);
        Ok(amount > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.get_mut().get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}

impl fmt::Debug for TlsTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TlsTransport").field(&self.stream.get_ref().get_ref()).finish()
    }
}
