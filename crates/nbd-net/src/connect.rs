//! Connects to host names despite dead addresses and an unresponsive resolver.
//!
//! - An address can drop every packet, for example IPv6 behind a firewall. The next address is
//!   therefore tried after [`ATTEMPT_DELAY`], or immediately after a failure. The first success
//!   wins (Happy Eyeballs, RFC 8305).
//! - The resolver can be on the machine that has just failed. The last successful lookup is
//!   therefore cached, and used when the resolver is slow or fails. Callers that do not verify
//!   their peer must opt out with [`Connector::fresh_only`].
//! - A restarted container can get another container's address, so a cached address may lead to the
//!   wrong server. [`Connector::connect_revalidating`] ends such a connection once the resolver
//!   answers.
//! - A lookup can block a thread for half a minute. All connections to a name therefore share one
//!   lookup, which continues even if they give up.

mod owned;

use std::collections::{HashMap, VecDeque};
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use nbd_planted::{Fault, is_planted};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

pub use self::owned::{AddressCheck, RevalidatingConnection};
use crate::own_address;

/// Time between the attempts at two addresses of one name. RFC 8305 recommends 250 ms.
pub const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// How long to wait for a lookup before trying cached addresses. A healthy resolver answers within
/// milliseconds. A longer wait would noticeably extend a failover, which takes half a second.
pub const LOOKUP_GRACE: Duration = Duration::from_millis(50);

/// How long a lookup's result is used without asking the resolver again.
pub const FRESH_MAX: Duration = Duration::from_secs(1);

/// Maximum addresses used per name.
pub const ADDRESSES_MAX: usize = 8;

/// Maximum cached names, far more than a cluster has nodes. The cache is cleared on overflow.
pub const NAMES_MAX: usize = 1024;

type LookupResult = Result<Vec<SocketAddr>, Arc<io::Error>>;

type LookupFuture = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>>;

/// Connects to host names. Clones share the address cache. [`Connector::default`] uses one cache
/// for the whole process.
#[derive(Clone)]
pub struct Connector {
    shared: Arc<Shared>,
    /// Whether stale cached addresses are used while the resolver does not answer.
    allows_stale: bool,
}

struct Shared {
    resolve: Box<dyn Fn(String) -> LookupFuture + Send + Sync>,
    /// Never locked across an await.
    names: Mutex<HashMap<String, CacheEntry>>,
}

#[derive(Default)]
struct CacheEntry {
    /// The result of the last successful lookup, in the order in which to try.
    addresses: Vec<SocketAddr>,
    /// When the last lookup succeeded.
    resolved_at: Option<Instant>,
    /// The last address that worked. Tried first as long as the name resolves to it.
    last_good: Option<SocketAddr>,
    lookup: Option<Lookup>,
}

/// The result of a successful attempt.
struct AttemptSuccess<T> {
    result: T,
    /// The address, if it came from the cache and the resolver has not confirmed it.
    unconfirmed: Option<SocketAddr>,
}

/// A handle to a lookup that has started.
#[derive(Clone)]
struct Lookup {
    began: Instant,
    /// The channel closes when the lookup ends.
    answer: watch::Receiver<Option<LookupResult>>,
}

/// Returns the connector of the current simulated machine ([`Connector::simulate`]).
static SIMULATED: OnceLock<fn() -> Connector> = OnceLock::new();

impl Default for Connector {
    fn default() -> Self {
        if let Some(of_machine) = SIMULATED.get() {
            return of_machine();
        }
        static PROCESS: LazyLock<Connector> = LazyLock::new(|| {
            Connector::new(async |name: String| Ok(tokio::net::lookup_host(name).await?.collect()))
        });
        PROCESS.clone()
    }
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

impl Connector {
    /// Creates a connector with an empty cache. `resolve` looks up the addresses of a `host:port`.
    pub fn new<R, F>(resolve: R) -> Self
    where
        R: Fn(String) -> F + Send + Sync + 'static,
        F: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    {
        let resolve = Box::new(move |name| Box::pin(resolve(name)) as LookupFuture);
        let shared = Arc::new(Shared { resolve, names: Mutex::default() });
        Self { shared, allows_stale: true }
    }

    /// Makes [`Connector::default`] call `of_machine`, so that one process can simulate several
    /// machines.
    pub fn simulate(of_machine: fn() -> Self) {
        // Only the first call in a process takes effect.
        let _ = SIMULATED.set(of_machine);
    }

    /// Returns a connector that never uses addresses older than [`FRESH_MAX`]. Use it if the
    /// protocol does not verify the peer, because a stale address may belong to another server.
    /// Shares lookups with [`Connector::default`].
    #[must_use]
    pub fn fresh_only() -> Self {
        Self { allows_stale: false, ..Self::default() }
    }

    /// Connects to `name`, a `host:port`. Has no deadline of its own.
    ///
    /// # Errors
    /// The error of the last failed address, or of the resolver.
    pub async fn connect(&self, name: &str) -> io::Result<TcpStream> {
        self.reach(name, TcpStream::connect::<SocketAddr>).await
    }

    /// Like [`connect`](Self::connect), for long-lived connections. A connection to an unconfirmed
    /// address breaks once the name resolves elsewhere. Sets `TCP_NODELAY`.
    ///
    /// # Errors
    /// The error of the last failed address, or of the resolver.
    pub async fn connect_revalidating(&self, name: &str) -> io::Result<RevalidatingConnection> {
        let candidates = self.candidates(name, Duration::ZERO);
        let reached = self.race(name, candidates, TcpStream::connect::<SocketAddr>).await?;
        reached.result.set_nodelay(true)?;
        let moved = reached.unconfirmed.map(|address| {
            let (connector, name) = (self.clone(), name.to_owned());
            Box::pin(async move { connector.has_moved(&name, address).await }) as _
        });
        Ok(RevalidatingConnection::new(reached.result, moved))
    }

    /// Runs `attempt` on the addresses of `name`, a `host:port`, until one succeeds. Use it when a
    /// server must also reply, not just accept the connection, to count as working. Has no deadline
    /// of its own.
    ///
    /// # Errors
    /// The error of the last failed attempt, or of the resolver.
    ///
    /// # Panics
    /// If an attempt panics.
    pub async fn reach<T, E, A>(
        &self,
        name: &str,
        attempt: impl Fn(SocketAddr) -> A,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<io::Error> + Send + 'static,
        A: Future<Output = Result<T, E>> + Send + 'static,
    {
        let candidates = self.candidates(name, FRESH_MAX);
        Ok(self.race(name, candidates, attempt).await?.result)
    }

    /// Races `attempt` over the cached addresses and over those that the lookup returns.
    async fn race<T, E, A>(
        &self,
        name: &str,
        (addresses, mut lookup): (Vec<SocketAddr>, Option<Lookup>),
        attempt: impl Fn(SocketAddr) -> A,
    ) -> Result<AttemptSuccess<T>, E>
    where
        T: Send + 'static,
        E: From<io::Error> + Send + 'static,
        A: Future<Output = Result<T, E>> + Send + 'static,
    {
        let mut confirmed = lookup.is_none().then(|| addresses.clone());
        let mut waiting = VecDeque::from(addresses);
        let mut tried = Vec::new();
        let mut attempts = JoinSet::new();
        let mut failure = None;
        let mut due = match &lookup {
            Some(lookup) => lookup.began + LOOKUP_GRACE,
            None => Instant::now(),
        };
        loop {
            if due <= Instant::now()
                && let Some(address) = waiting.pop_front()
            {
                let attempt = attempt(own_address::reachable(address));
                attempts.spawn(async move { (address, attempt.await) });
                tried.push(address);
                due = Instant::now() + ATTEMPT_DELAY;
            }
            tokio::select! {
                Some(ended) = attempts.join_next() => match ended {
                    Ok((address, Ok(result))) => {
                        self.record_success(name, address);
                        let is_confirmed = confirmed.is_some_and(|found| found.contains(&address));
                        let unconfirmed = (!is_confirmed).then_some(address);
                        return Ok(AttemptSuccess { result, unconfirmed });
                    }
                    Ok((_, Err(error))) => {
                        failure = Some(error);
                        due = Instant::now();
                    }
                    Err(ended) => match ended.try_into_panic() {
                        Ok(panic) => std::panic::resume_unwind(panic),
                        // The runtime is ending, and has cancelled the attempt.
                        Err(_) => return Err(io::Error::from(io::ErrorKind::Interrupted).into()),
                    },
                },
                found = answer(lookup.as_mut()), if lookup.is_some() => {
                    lookup = None;
                    match found {
                        Ok(found) => {
                            confirmed = Some(found.clone());
                            // If all addresses tried so far are outdated, try the new ones now.
                            if !tried.iter().any(|address| found.contains(address)) {
                                due = Instant::now();
                            }
                            waiting = found.into();
                            waiting.retain(|address| !tried.contains(address));
                        }
                        Err(error) => {
                            failure.get_or_insert_with(|| error.into());
                            if tried.is_empty() {
                                due = Instant::now();
                            }
                        }
                    }
                }
                () = sleep_until(due), if !waiting.is_empty() => {}
                else => return Err(failure.unwrap_or_else(|| no_address().into())),
            }
        }
    }

    /// Returns the usable cached addresses. Also starts or joins a lookup, unless the cache entry
    /// is younger than `fresh_max`.
    fn candidates(&self, name: &str, fresh_max: Duration) -> (Vec<SocketAddr>, Option<Lookup>) {
        if let Ok(address) = name.parse() {
            return (vec![address], None);
        }
        let mut names = self.shared.names.lock();
        if names.len() >= NAMES_MAX && !names.contains_key(name) {
            names.clear();
        }
        let known = names.entry(name.to_owned()).or_default();
        if known.resolved_at.is_some_and(|at| at.elapsed() < fresh_max) {
            return (known.addresses.clone(), None);
        }
        let allows_stale = self.allows_stale && !is_planted(Fault::FailoverWaitsForResolver);
        let cached = if allows_stale { known.addresses.clone() } else { Vec::new() };
        let in_progress = known.lookup.clone().filter(|it| it.answer.has_changed().is_ok());
        let lookup = in_progress.unwrap_or_else(|| {
            let (sender, answer) = watch::channel(None);
            tokio::spawn(self.clone().lookup(name.to_owned(), sender));
            Lookup { began: Instant::now(), answer }
        });
        known.lookup = Some(lookup.clone());
        (cached, Some(lookup))
    }

    async fn lookup(self, name: String, answer: watch::Sender<Option<LookupResult>>) {
        let mut found = (self.shared.resolve)(name.clone()).await.and_then(|found| {
            let found = interleave_families(found);
            if found.is_empty() { Err(no_address()) } else { Ok(found) }
        });
        let mut names = self.shared.names.lock();
        if let Ok(found) = &mut found
            && let Some(known) = names.get_mut(&name)
        {
            put_first(found, known.last_good);
            known.addresses.clone_from(found);
            known.resolved_at = Some(Instant::now());
        }
        // Publish under the lock, so that callers always find the result of a finished lookup.
        answer.send_replace(Some(found.map_err(Arc::new)));
        drop(answer);
    }

    /// Waits for a successful lookup. Returns `true` if `name` no longer resolves to `address`.
    async fn has_moved(&self, name: &str, address: SocketAddr) -> bool {
        loop {
            sleep(FRESH_MAX).await;
            let (known, mut lookup) = self.candidates(name, FRESH_MAX);
            let found = match &mut lookup {
                Some(_) => answer(lookup.as_mut()).await,
                None => Ok(known),
            };
            if let Ok(found) = found {
                return !found.contains(&address);
            }
        }
    }

    fn record_success(&self, name: &str, address: SocketAddr) {
        if let Some(known) = self.shared.names.lock().get_mut(name) {
            known.last_good = Some(address);
            put_first(&mut known.addresses, Some(address));
        }
    }
}

/// Waits for a lookup's result. Cancel safe.
async fn answer(lookup: Option<&mut Lookup>) -> io::Result<Vec<SocketAddr>> {
    let Some(lookup) = lookup else { return Err(no_address()) };
    match lookup.answer.wait_for(Option::is_some).await.as_deref() {
        Ok(Some(Ok(found))) => Ok(found.clone()),
        Ok(Some(Err(error))) => Err(io::Error::new(error.kind(), Arc::clone(error))),
        // The lookup's runtime has shut down.
        Ok(None) | Err(_) => Err(io::ErrorKind::Interrupted.into()),
    }
}

fn no_address() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "the name has no address")
}

fn put_first(addresses: &mut [SocketAddr], first: Option<SocketAddr>) {
    let index = addresses.iter().position(|address| Some(*address) == first);
    if let Some(index) = index {
        addresses[..=index].rotate_right(1);
    }
}

/// Interleaves IPv6 and IPv4 addresses in the resolver's order, so that a broken family costs only
/// one attempt. Returns at most [`ADDRESSES_MAX`].
fn interleave_families(found: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let preferred = found.first().map(SocketAddr::is_ipv6);
    let (one, other): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|address| Some(address.is_ipv6()) == preferred);
    let (mut one, mut other) = (one.into_iter(), other.into_iter());
    let mut addresses = Vec::new();
    while addresses.len() < ADDRESSES_MAX {
        let pair = [one.next(), other.next()];
        if pair == [None; 2] {
            break;
        }
        for address in pair.into_iter().flatten() {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
    }
    addresses.truncate(if is_planted(Fault::FirstAddressOnly) { 1 } else { ADDRESSES_MAX });
    addresses
}

#[cfg(test)]
mod tests;
