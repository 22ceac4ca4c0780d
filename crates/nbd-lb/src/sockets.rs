//! Binds the listening sockets, or inherits them from a running load balancer.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use nbd_service::HostPort;
use tokio::net::{TcpListener, UnixListener};

use crate::app::StartError;
use crate::config::Config;
use crate::takeover::channel::Channel;
use crate::takeover::{self, Identity, Running, Succession, TakeoverError};

/// How long to retry if the ports are in use but nothing listens on the takeover socket. A process
/// that lost its successor binds the ports first, and the takeover socket shortly after.
const SETTLE_MAX: Duration = Duration::from_secs(2);

/// Delay between attempts to bind the ports.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// A socket that listens.
#[derive(Debug)]
pub(crate) struct Bound {
    pub(crate) socket: TcpListener,
    pub(crate) address: SocketAddr,
}

/// Where this process gets its listening sockets from.
#[derive(Debug)]
pub(crate) enum Origin {
    /// This process bound the sockets.
    Own { nbd: Bound, http: Bound },
    /// Another process owns the sockets and serves until it is replaced.
    Another(Running),
}

/// Listening sockets from which only this process accepts connections.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) nbd: Bound,
    pub(crate) http: Bound,
    /// The socket that successors connect to. `None` if takeovers are disabled.
    pub(crate) takeover: Option<UnixListener>,
    /// The channel on which the predecessor hands off its clients.
    pub(crate) before: Option<Channel>,
}

/// Connects to the running load balancer, or binds the sockets if there is none.
pub(crate) async fn find(config: &Config, identity: &Identity) -> Result<Origin, StartError> {
    let began = Instant::now();
    loop {
        if let Some(path) = &config.takeover
            && let Some(running) = takeover::find(path, identity).await?
        {
            same_port("NBD", running.nbd(), &config.nbd)?;
            same_port("HTTP", running.http(), &config.http)?;
            return Ok(Origin::Another(running));
        }
        match bind(config).await {
            Err(StartError::Listen { source, .. })
                if config.takeover.is_some()
                    && source.kind() == io::ErrorKind::AddrInUse
                    && began.elapsed() < SETTLE_MAX =>
            {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
            bound => return bound,
        }
    }
}

async fn bind(config: &Config) -> Result<Origin, StartError> {
    let http = listen("HTTP", &config.http).await?;
    let nbd = listen("NBD", &config.nbd).await?;
    Ok(Origin::Own { nbd, http })
}

impl Origin {
    /// Takes exclusive ownership of the sockets. If another process owns them, waits for `ready`
    /// and then replaces that process.
    pub(crate) async fn settle(
        self,
        config: &Config,
        identity: &Identity,
        ready: impl Future<Output = ()>,
    ) -> Result<Found, StartError> {
        let running = match self {
            Self::Own { nbd, http } => {
                let takeover = config.takeover.as_deref().map(takeover::listen).transpose()?;
                return Ok(Found { nbd, http, takeover, before: None });
            }
            Self::Another(running) => running,
        };
        let (nbd, http, succession) = running.replace(ready).await?;
        let (nbd, http) = (Bound::of(nbd)?, Bound::of(http)?);
        let (takeover, before) = match succession {
            Succession::Orderly { channel, takeover } => (Some(takeover), Some(channel)),
            Succession::Orphaned => (anew(config, identity).await?, None),
        };
        Ok(Found { nbd, http, takeover, before })
    }
}

/// Binds the takeover socket after the predecessor disconnected. Fails if a process still listens
/// there.
async fn anew(config: &Config, identity: &Identity) -> Result<Option<UnixListener>, TakeoverError> {
    let Some(path) = &config.takeover else { return Ok(None) };
    match takeover::find(path, identity).await? {
        Some(_) => Err(TakeoverError::GivenUp),
        None => takeover::listen(path).map(Some),
    }
}

impl Bound {
    fn of(socket: TcpListener) -> Result<Self, TakeoverError> {
        let address = socket.local_addr().map_err(TakeoverError::Listener)?;
        Ok(Self { socket, address })
    }
}

/// Checks that the running process listens on the configured port. Hosts are not compared, because
/// one host can have many names.
fn same_port(
    what: &'static str,
    running: &TcpListener,
    configured: &HostPort,
) -> Result<(), TakeoverError> {
    let running = running.local_addr().map_err(TakeoverError::Listener)?.port();
    let configured = configured.port();
    if configured != 0 && configured != running {
        return Err(TakeoverError::OtherPort { what, running, configured });
    }
    Ok(())
}

async fn listen(what: &'static str, address: &HostPort) -> Result<Bound, StartError> {
    let refused = |source| StartError::Listen { what, address: address.clone(), source };
    let socket = nbd_net::listen(what, &address.to_string()).await.map_err(refused)?;
    let address = socket.local_addr().map_err(refused)?;
    Ok(Bound { socket, address })
}
