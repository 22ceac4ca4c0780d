//! Binds the listening sockets, or inherits them from a running load balancer.

use std::time::{Duration, Instant};

use nbd_front::Finder;
use nbd_service::HostPort;
use nbd_service::listen::{BoundListener, bind};
use tokio::net::{TcpListener, UnixListener};

use crate::app::StartError;
use crate::config::Config;
use crate::takeover::channel::Channel;
use crate::takeover::{self, ClusterIdentity, RunningBalancer, TakeoverError, TakeoverResult};

/// How long to retry if the ports are in use but nothing listens on the takeover socket. A process
/// that lost its successor binds the ports first, and the takeover socket shortly after.
const BIND_RETRY_MAX: Duration = Duration::from_secs(2);

/// Delay between attempts to bind the ports.
const BIND_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Where this process gets its listening sockets from.
#[derive(Debug)]
pub(crate) enum SocketSource {
    /// This process bound the sockets.
    Own { nbd: BoundListener, http: BoundListener },
    /// Another process owns the sockets and serves until it is replaced.
    Inherited(RunningBalancer),
}

/// Listening sockets from which only this process accepts connections.
#[derive(Debug)]
pub(crate) struct AcquiredSockets {
    pub(crate) nbd: BoundListener,
    pub(crate) http: BoundListener,
    /// The socket that successors connect to. `None` if takeovers are disabled.
    pub(crate) takeover: Option<UnixListener>,
    /// The channel on which the predecessor hands off its clients.
    pub(crate) predecessor: Option<Channel>,
}

/// Connects to the running load balancer, or binds the sockets if there is none.
pub(crate) async fn find(
    config: &Config,
    identity: &ClusterIdentity,
) -> Result<SocketSource, StartError> {
    let began = Instant::now();
    loop {
        if let Some(path) = &config.takeover
            && let Some(running) = takeover::find(path, identity).await?
        {
            check_port("NBD", running.nbd(), &config.nbd)?;
            check_port("HTTP", running.http(), &config.http)?;
            return Ok(SocketSource::Inherited(running));
        }
        match bind_all(config).await {
            Err(StartError::Listen(error))
                if config.takeover.is_some()
                    && error.is_address_in_use()
                    && began.elapsed() < BIND_RETRY_MAX =>
            {
                tokio::time::sleep(BIND_RETRY_DELAY).await;
            }
            bound => return bound,
        }
    }
}

async fn bind_all(config: &Config) -> Result<SocketSource, StartError> {
    let http = bind("HTTP", &config.http, "with --http").await?;
    let nbd = bind("NBD", &config.nbd, "with --nbd").await?;
    Ok(SocketSource::Own { nbd, http })
}

impl SocketSource {
    /// Takes exclusive ownership of the sockets. If another process owns them, waits for the
    /// leaders and then replaces that process.
    pub(crate) async fn acquire(
        self,
        config: &Config,
        identity: &ClusterIdentity,
        finder: &Finder,
    ) -> Result<AcquiredSockets, StartError> {
        let running = match self {
            Self::Own { nbd, http } => {
                let takeover = config.takeover.as_deref().map(takeover::listen).transpose()?;
                return Ok(AcquiredSockets { nbd, http, takeover, predecessor: None });
            }
            Self::Inherited(running) => running,
        };
        let (nbd, http, succession) = running.replace(finder).await?;
        let (nbd, http) = (with_address(nbd)?, with_address(http)?);
        let (takeover, predecessor) = match succession {
            TakeoverResult::Orderly { channel, takeover } => (Some(takeover), Some(channel)),
            TakeoverResult::Orphaned => (rebind_takeover(config, identity).await?, None),
        };
        Ok(AcquiredSockets { nbd, http, takeover, predecessor })
    }
}

/// Binds the takeover socket after the predecessor disconnected. Fails if a process still listens
/// there.
async fn rebind_takeover(
    config: &Config,
    identity: &ClusterIdentity,
) -> Result<Option<UnixListener>, TakeoverError> {
    let Some(path) = &config.takeover else { return Ok(None) };
    match takeover::find(path, identity).await? {
        Some(_) => Err(TakeoverError::Aborted),
        None => takeover::listen(path).map(Some),
    }
}

fn with_address(socket: TcpListener) -> Result<BoundListener, TakeoverError> {
    let address = socket.local_addr().map_err(TakeoverError::Listener)?;
    Ok(BoundListener { socket, address })
}

/// Checks that the running process listens on the configured port. Hosts are not compared, because
/// one host can have many names.
fn check_port(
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
