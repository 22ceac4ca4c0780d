//! The NBD servers of a cluster, and the choice of one that answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io};

use anyhow::Context as _;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use nbd_api_client::RETRY_DELAY;
use nbd_net::Connector;
use nbd_net::connect::ATTEMPT_DELAY;
use nbd_proto::option::InfoRequests;
use nbd_proto::{ClientGoal, ClientOptions, ReplyStyle};
use nbd_service::HostPort;
use nbd_tls::Tls;
use tokio::io::AsyncReadExt as _;
use tokio::time::{sleep, timeout};

use crate::Failure;
use crate::FailureKind::Unavailable;
use crate::volume_ref::NBD_HINT;

/// Timeout for connecting to an NBD server and receiving its first bytes.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

/// Load balancers or replicas of one cluster. Clones share what they learn.
#[derive(Debug, Clone)]
pub struct NbdServers {
    first: HostPort,
    /// Never empty.
    addresses: Arc<[HostPort]>,
    /// The position of the server that is tried first.
    preferred: Arc<AtomicUsize>,
    tls: Option<Tls>,
}

impl NbdServers {
    /// Returns `None` without an address.
    pub fn new(addresses: impl IntoIterator<Item = HostPort>) -> Option<Self> {
        let addresses = Arc::<[HostPort]>::from_iter(addresses);
        Some(Self {
            first: addresses.first()?.clone(),
            addresses,
            preferred: Arc::default(),
            tls: None,
        })
    }

    /// Prefers the servers whose certificate `tls` accepts.
    pub fn verified_by(self, tls: Option<Tls>) -> Self {
        Self { tls, ..self }
    }

    /// Stands for the cluster in journals, so that a copy resumes through any server.
    pub fn first(&self) -> &HostPort {
        &self.first
    }

    /// Drops all servers but one that answers.
    pub(crate) async fn keep_one(&mut self) {
        let kept = self.pick().await.clone();
        (self.addresses, self.preferred) = (Arc::new([kept]), Arc::default());
    }

    pub(crate) fn has_several(&self) -> bool {
        self.addresses.len() > 1
    }

    /// A server that answers. If none does, the caller's own attempt finds the reason.
    pub async fn pick(&self) -> &HostPort {
        if !self.has_several() {
            return &self.addresses[0];
        }
        let winner = match self.race(self.tls.as_ref()).await {
            // A wrong certificate says more than a server that is down.
            Err(_) if self.tls.is_some() => self.race(None).await,
            winner => winner,
        };
        winner.unwrap_or_else(|_| &self.addresses[0])
    }

    /// Tries `failed` last from now on. It may still answer, but be cut off from its cluster.
    pub(crate) fn pass_over(&self, failed: &str) {
        let index = self.addresses.iter().rposition(|it| it.to_string() == failed);
        let next = index.map_or(0, |index| index + 1);
        self.preferred.store(next % self.addresses.len(), Ordering::Relaxed);
    }

    /// Fails unless a server answers. Retries for `retry_for` while one accepts connections but
    /// sends no greeting, as a proxy does while its back end restarts.
    pub async fn require(&self, retry_for: Duration) -> Result<(), Failure> {
        let started_at = Instant::now();
        while let Err(error) = self.race(None).await {
            if !is_transient(&error) || started_at.elapsed() >= retry_for {
                let message = format!("no NBD server at {self}: {error}");
                return Err(Failure::new(Unavailable, message).hint(NBD_HINT));
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Tries the next server after each failure and each short silence. The first greeting wins.
    async fn race(&self, tls: Option<&Tls>) -> anyhow::Result<&HostPort> {
        let first = self.preferred.load(Ordering::Relaxed);
        let mut waiting = (first..self.addresses.len()).chain(0..first).peekable();
        let (mut attempts, mut failure) = (FuturesUnordered::new(), None);
        loop {
            if let Some(index) = waiting.next() {
                let address = &self.addresses[index];
                attempts.push(async move { receive_greeting(address, tls).await.map(|()| index) });
            }
            let ended = tokio::select! {
                ended = attempts.next() => ended,
                () = sleep(ATTEMPT_DELAY), if waiting.peek().is_some() => continue,
            };
            match ended {
                Some(Ok(index)) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(&self.addresses[index]);
                }
                Some(Err(error)) => failure = failure.filter(is_transient).or(Some(error)),
                None => return Err(failure.expect("the list is never empty")),
            }
        }
    }
}

impl fmt::Display for NbdServers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&Vec::from_iter(self.addresses.iter().map(ToString::to_string)).join(","))
    }
}

fn is_transient(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
    matches!(kind, Some(io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset))
        || error.is::<tokio::time::error::Elapsed>()
}

/// Fails unless an NBD server listens at `nbd`, with a certificate that `tls` accepts.
async fn receive_greeting(nbd: &HostPort, tls: Option<&Tls>) -> anyhow::Result<()> {
    let receive = async {
        let (address, mut magic) = (nbd.to_string(), [0; 8]);
        let mut stream = Connector::fresh_only().connect(&address).await?;
        if tls.is_none() {
            stream.read_exact(&mut magic).await.context("the server closed the connection")?;
            anyhow::ensure!(magic == *b"NBDMAGIC", "the server speaks another protocol");
            return Ok(());
        }
        // The connection ends before it asks for anything.
        let unused = ClientOptions {
            export: "".parse()?,
            goal: ClientGoal::List,
            replies: ReplyStyle::Simple,
            allocation_context: false,
            info: InfoRequests { name: false, description: false, block_size: false },
        };
        nbd_client::begin_handshake(stream, &address, tls, unused).await?;
        Ok(())
    };
    timeout(GREETING_TIMEOUT, receive).await.context("the server did not answer")?
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_server_that_closes_connections_is_retried_until_the_limit() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let nbd = NbdServers::new(listener.local_addr().unwrap().to_string().parse()).unwrap();
        let server = std::thread::spawn(move || {
            for greeting in ["", "", "NBDMAGIC"] {
                listener.accept().unwrap().0.write_all(greeting.as_bytes()).unwrap();
            }
        });
        assert!(nbd.require(Duration::ZERO).await.is_err());
        nbd.require(Duration::from_secs(60)).await.unwrap();
        server.join().unwrap();
    }
}
