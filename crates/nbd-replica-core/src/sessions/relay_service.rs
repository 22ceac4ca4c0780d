//! The leader's side of relays ([`nbd_relay`]), which carry attachments from other processes.
//!
//! ```text
//!  relay ──▶ check ─▶ byte budget ─▶ HostedAttachment ─▶ group task
//!    ▲        │                                             │
//!    │        ├─▶ read (page cache) ──▶ output ─────────────│──▶ relay
//!    │        └─▶ query tasks ──▶ store, blocking           │
//!    └─────────────── answers ◀──────┴──────────────────────┘
//! ```
//!
//! All input is validated before use: cluster, shard, lengths, command structure and payload
//! checksums.
//!
//! This file accepts relays and holds their shared state. `attachment` serves one relay, and
//! `query` runs the queries that cannot be answered inline. Both send cached data as a `piece`.
//! `caller` compares a hello with the certificate of its sender.

mod attachment;
mod caller;
mod piece;
mod query;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nbd_front::{ByteBudget, RelayStream, SharedBufferPool};
use nbd_relay::{FromLeader, PREAMBLE};
use nbd_rpc::{KnownCluster, NodeConnection, RecentWarnings};
use nbd_service::Shutdown;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::sync::Semaphore;
use tracing::debug;

pub use self::caller::owner_number;
use crate::running::RunningReplicas;

/// Maximum number of open relays. An idle relay costs a few KiB.
const RELAYS_MAX: usize = 16_384;

/// Memory for the mutations of all relays. 64 MiB keeps the log busy with the writes of two nodes.
///
/// Query replies have a second budget of this size, so that slow readers do not block writes. Both
/// are separate from the budget of local clients. Otherwise two nodes that relay to each other
/// could deadlock.
pub const BYTES_MAX: u64 = 64 << 20;

/// Timeout for the caller's preamble, and for its hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for flushing the last messages of a relay.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Serves this node's shards to front ends in other processes. Clones share state.
#[derive(Debug, Clone)]
pub struct RelayService {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    cluster: KnownCluster,
    shards: RunningReplicas,
    query_budget: ByteBudget,
    read_buffers: SharedBufferPool,
    relays: Arc<Semaphore>,
    /// A refused front end tries again several times a second. A leaf lock.
    refusals: Mutex<RecentWarnings>,
    /// Tracks the relay tasks, which exit when shutdown begins.
    shutdown: Shutdown,
}

impl RelayService {
    pub fn new(cluster: KnownCluster, shards: RunningReplicas, shutdown: Shutdown) -> Self {
        let shared = Shared {
            cluster,
            shards,
            query_budget: ByteBudget::new(BYTES_MAX),
            read_buffers: SharedBufferPool::default(),
            relays: Arc::new(Semaphore::new(RELAYS_MAX)),
            refusals: Mutex::default(),
            shutdown,
        };
        Self { shared: Arc::new(shared) }
    }

    /// The memory for the replies to queries. Tests exhaust it.
    #[doc(hidden)]
    pub fn query_budget(&self) -> &ByteBudget {
        &self.shared.query_budget
    }

    /// Serves a relay until the caller disconnects, this replica loses leadership or the node
    /// stops. Mutations that are already proposed are not cancelled.
    pub(crate) fn spawn(&self, stream: NodeConnection) {
        self.shared.shutdown.spawn(self.clone().serve(stream));
    }

    async fn serve(self, mut stream: NodeConnection) {
        let Ok(_permit) = Arc::clone(&self.shared.relays).try_acquire_owned() else {
            debug!(limit = RELAYS_MAX, "too many relays: closed a new one");
            return;
        };
        let preamble = tokio::select! {
            preamble = tokio::time::timeout(HELLO_TIMEOUT, preamble(&mut stream)) => preamble,
            () = self.shared.shutdown.started() => return,
        };
        if !matches!(preamble, Ok(Ok(true))) {
            debug!("connection closed: invalid relay preamble");
            return;
        }
        let Ok(mut relay) = RelayStream::accepted(stream) else { return };
        let reason = match attachment::serve(&self.shared, &mut relay).await {
            Ok(()) | Err(RelayEnd::Disconnected) => return,
            Err(RelayEnd::Closed(reason)) => reason,
            Err(RelayEnd::Ended) => {
                send(&mut relay, FromLeader::Ended);
                "the session was ended".to_owned()
            }
        };
        debug!(reason, "relay closed");
        send(&mut relay, FromLeader::End { reason });
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, flush(&mut relay)).await;
    }
}

/// Why a relay ends.
#[derive(Debug)]
enum RelayEnd {
    /// The caller has disconnected.
    Disconnected,
    /// This node closes the relay, and sends the reason to the caller.
    Closed(String),
    /// The log has ended the session. The caller is notified, so that it does not resume.
    Ended,
}

impl RelayEnd {
    fn closed(reason: impl ToString) -> Self {
        Self::Closed(reason.to_string())
    }
}

impl From<io::Error> for RelayEnd {
    fn from(_: io::Error) -> Self {
        Self::Disconnected
    }
}

/// Reads the preamble, and returns whether it is valid.
async fn preamble(stream: &mut NodeConnection) -> io::Result<bool> {
    let mut found = [0; PREAMBLE.len()];
    stream.read_exact(&mut found).await?;
    Ok(found == PREAMBLE)
}

fn send(relay: &mut RelayStream, message: FromLeader) {
    if let Some(body) = message.put(relay.output().buffer()) {
        relay.output().push(body);
    }
}

/// Sends all buffered output.
async fn flush(relay: &mut RelayStream) -> io::Result<()> {
    loop {
        relay.try_send()?;
        if relay.unsent() == 0 {
            return relay.finish();
        }
        relay.ready(false).await?;
    }
}
