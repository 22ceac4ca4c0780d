//! The NBD servers of a cluster, and the choice of the nearest one that answers.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, io};

use anyhow::Context as _;
use nbd_api_client::RETRY_DELAY;
use nbd_client::{Answer, Candidate, ConnectError, Preference, Turn};
use nbd_net::Connector;
use nbd_proto::option::InfoRequests;
use nbd_proto::{ClientGoal, ClientOptions, ExportName, ReplyStyle};
use nbd_service::HostPort;
use nbd_tls::Tls;
use tokio::io::AsyncReadExt as _;
use tokio::time::{sleep, timeout};

use crate::Failure;
use crate::FailureKind::Unavailable;
use crate::volume_ref::NBD_HINT;

/// Timeout for connecting to an NBD server and receiving its first bytes.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a server may take to describe an export. It exceeds an election.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a near server is not preferred after a failure. A mirror runs for months, and must
/// return to it.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);

/// Load balancers or replicas of one cluster. Clones share what they learn.
#[derive(Debug, Clone)]
pub struct NbdServers {
    first: HostPort,
    /// Never empty.
    addresses: Arc<[HostPort]>,
    /// The position of the server that is tried first.
    preferred: Arc<AtomicUsize>,
    /// The position of the server that has failed last, and when.
    failed: Arc<Mutex<Option<(usize, Instant)>>>,
    /// The servers from this position on are used only if no other answers.
    fallbacks_from: usize,
    preference: Arc<Preference>,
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
            failed: Arc::default(),
            fallbacks_from: usize::MAX,
            preference: Arc::default(),
            tls: None,
        })
    }

    /// Prefers the servers whose certificate `tls` accepts.
    pub fn verified_by(self, tls: Option<Tls>) -> Self {
        Self { tls, ..self }
    }

    /// Replaces the default preference.
    pub fn chosen_by(self, preference: Preference) -> Self {
        Self { preference: Arc::new(preference), ..self }
    }

    /// Uses the servers from `position` on only if no other answers, even if they are nearer.
    pub fn with_fallbacks_from(self, position: usize) -> Self {
        Self { fallbacks_from: position, ..self }
    }

    /// Stands for the cluster in journals, so that a copy resumes through any server.
    pub fn first(&self) -> &HostPort {
        &self.first
    }

    /// Drops all servers but the nearest one.
    pub(crate) async fn keep_one(&mut self, export: &ExportName, max: Duration) {
        let kept = self.nearest(export, max).await.clone();
        (self.addresses, self.preferred) = (Arc::new([kept]), Arc::default());
    }

    pub(crate) fn has_several(&self) -> bool {
        self.addresses.len() > 1
    }

    /// The best server for the data of `export`. If the servers refuse the export, or do not
    /// describe it within `max`, this is the same as [`Self::pick`].
    pub async fn nearest(&self, export: &ExportName, max: Duration) -> &HostPort {
        if !self.has_several() || self.preference.keeps_order() {
            return self.pick().await;
        }
        let failed = self.failed().filter(|(_, at)| at.elapsed() < FAILURE_MEMORY).map(|it| it.0);
        let servers = self.candidates(|at| at >= self.fallbacks_from || Some(at) == failed);
        let max = max.min(DESCRIBE_TIMEOUT);
        let ask = |address: String| {
            let (tls, export, index) = (self.tls.clone(), export.clone(), self.position(&address));
            async move {
                let answer = nbd_client::locate(&address, tls.as_ref(), &export, max).await;
                answer.map(|Answer { locality, round_trip, .. }| {
                    let value = (index, locality.map(|it| it.cluster));
                    Answer { value, locality, round_trip }
                })
            }
        };
        let chosen = self.preference.choose(servers, ask, is_refusal).await;
        let picked = self.pick().await;
        let Ok((index, cluster)) = chosen else { return picked };
        let nearest = &self.addresses[index];
        if nearest == picked {
            return nearest;
        }
        // The picked server confirms what the copy reads, so both must be of one cluster.
        match nbd_client::locate(&picked.to_string(), self.tls.as_ref(), export, max).await {
            Ok(answer) if answer.locality.map(|it| it.cluster) == cluster => nearest,
            Ok(_) => picked,
            Err(_) => {
                self.preferred.store(index, Ordering::Relaxed);
                nearest
            }
        }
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
        *self.failed() = index.map(|index| (index, Instant::now()));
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
        let ask = |address: String| {
            let (tls, value) = (tls.cloned(), self.position(&address));
            async move {
                let greeted = receive_greeting(&address, tls.as_ref()).await;
                greeted.map(|()| Answer { value, locality: None, round_trip: Duration::ZERO })
            }
        };
        let servers = self.candidates(|_| false);
        let index =
            Preference::IN_ORDER.choose(servers, ask, |_| false).await.map_err(|errors| {
                let error = errors.into_iter().reduce(|a, b| if is_transient(&a) { a } else { b });
                error.expect("the list is never empty")
            })?;
        self.preferred.store(index, Ordering::Relaxed);
        Ok(&self.addresses[index])
    }

    /// All servers, beginning with the preferred one.
    fn candidates(&self, is_fallback: impl Fn(usize) -> bool) -> Vec<Candidate> {
        let first = self.preferred.load(Ordering::Relaxed);
        let candidate = |at: usize| Candidate {
            address: self.addresses[at].to_string(),
            turn: if is_fallback(at) { Turn::Fallback } else { Turn::Normal },
        };
        (first..self.addresses.len()).chain(0..first).map(candidate).collect()
    }

    fn position(&self, address: &str) -> usize {
        let position = self.addresses.iter().position(|it| it.to_string() == address);
        position.expect("each candidate is in the list")
    }

    fn failed(&self) -> MutexGuard<'_, Option<(usize, Instant)>> {
        self.failed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for NbdServers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&Vec::from_iter(self.addresses.iter().map(ToString::to_string)).join(","))
    }
}

const fn is_refusal(error: &ConnectError) -> bool {
    matches!(error, ConnectError::Refused { .. })
}

fn is_transient(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
    matches!(kind, Some(io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset))
        || error.is::<tokio::time::error::Elapsed>()
}

/// Fails unless an NBD server listens at `address`, with a certificate that `tls` accepts.
async fn receive_greeting(address: &str, tls: Option<&Tls>) -> anyhow::Result<()> {
    let receive = async {
        let mut magic = [0; 8];
        let mut stream = Connector::fresh_only().connect(address).await?;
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
            info: InfoRequests::default(),
        };
        nbd_client::begin_handshake(stream, address, tls, unused).await?;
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
