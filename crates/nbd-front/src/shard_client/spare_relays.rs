//! Opens relays during an election, so that their TLS handshakes do not lengthen the failover.
//!
//! Each session needs a relay of its own to the new leader. An election takes about 300 ms, and the
//! processors are idle meanwhile. A spare relay has not sent its `Hello`, so it belongs to no
//! session, and losing it costs at most one retry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nbd_net::Connector;
use nbd_rpc::{Callee, Security};
use nbd_service::tasks::{BoxFuture, TaskSet};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::ShardClient;
use crate::finder::ShardStatus;
use crate::relay_stream::RelayStream;

/// The most spare relays to one node. About this many handshakes fit into an election.
const RELAYS_MAX: usize = 256;

/// The most handshakes at a time. A single one mostly waits for its peer. With many, the node's
/// votes would wait behind them.
const HANDSHAKES_MAX: usize = 8;

/// The most nodes that get spare relays. A shard of three has two possible successors.
const CANDIDATES_MAX: usize = 2;

/// How long spare relays wait for a leader. A node waits 10 s for their `Hello`.
const ELECTION_MAX: Duration = Duration::from_secs(5);

/// How long the sessions get to take their relays, once the next leader is known.
const TAKE_TIME: Duration = Duration::from_secs(1);

/// The spare relays of one shard.
#[derive(Debug, Default)]
pub(super) struct SpareRelays {
    /// A leaf lock.
    relays: Mutex<BTreeMap<Callee, Vec<RelayStream>>>,
    /// Each session holds a clone, so the reference count is their number plus one.
    sessions: Arc<()>,
}

/// Counts a session as one that will need a relay, until it is dropped.
#[derive(Debug)]
pub(super) struct Demand {
    _session: Arc<()>,
}

impl SpareRelays {
    pub(super) fn demand(&self) -> Demand {
        Demand { _session: Arc::clone(&self.sessions) }
    }

    /// Skips relays that a restart or a revocation has ended. Each would cost the session a retry.
    pub(super) fn take(&self, callee: &Callee) -> Option<RelayStream> {
        let pop = || self.relays.lock().get_mut(callee)?.pop();
        std::iter::from_fn(pop).find(|relay| !relay.has_ended())
    }

    fn close(&self) {
        // The sockets close outside the lock.
        let unused = std::mem::take(&mut *self.relays.lock());
        drop(unused);
    }

    /// Opens a relay to `callee` for each session. Stops at the first failure.
    async fn open(&self, security: &Security, callee: &Callee) {
        let mut missing = RELAYS_MAX.min(Arc::strong_count(&self.sessions) - 1);
        let mut handshakes = TaskSet::new();
        loop {
            while missing > 0 && handshakes.len() < HANDSHAKES_MAX {
                missing -= 1;
                let (security, callee) = (security.clone(), callee.clone());
                handshakes.spawn(async move {
                    RelayStream::connect(&security, &Connector::default(), &callee).await
                });
            }
            let Some(Ok(connected)) = handshakes.join_next().await else { return };
            match connected {
                // A plain relay saves no time, and the policy may forbid it before it is used.
                Ok(relay) if relay.credentials().node().is_none() => return,
                Ok(relay) => self.relays.lock().entry(callee.clone()).or_default().push(relay),
                Err(error) => {
                    debug!(callee.address, %error, "opening a spare relay failed");
                    return;
                }
            }
        }
    }
}

/// Opens spare relays whenever `status` reports that the shard has lost its leader. Ends when the
/// discovery of leaders ends.
pub(super) fn prepare_failovers(
    shard: &ShardClient,
    mut status: watch::Receiver<ShardStatus>,
) -> BoxFuture<'static, ()> {
    let spares = Arc::clone(&shard.spare_relays);
    let security = shard.access.cluster.security().clone();
    Box::pin(async move {
        let mut has_leader = false;
        while has_leader || wait_confirmed(&mut status, true).await {
            if !wait_confirmed(&mut status, false).await {
                return;
            }
            let candidates = status.borrow().candidates.clone();
            let open = async {
                for callee in candidates.iter().take(CANDIDATES_MAX) {
                    spares.open(&security, callee).await;
                }
                std::future::pending().await
            };
            has_leader = tokio::select! {
                () = open => false,
                () = sleep(ELECTION_MAX) => false,
                is_elected = wait_confirmed(&mut status, true) => is_elected,
            };
            if has_leader {
                // The new leader may fail during this time, and that election needs relays too.
                let _ = timeout(TAKE_TIME, wait_confirmed(&mut status, false)).await;
            }
            spares.close();
        }
    })
}

/// Waits until [`ShardStatus::is_confirmed`] equals `wanted`. Returns `false` if discovery ends.
async fn wait_confirmed(status: &mut watch::Receiver<ShardStatus>, wanted: bool) -> bool {
    status.wait_for(|now| now.is_confirmed == wanted).await.is_ok()
}
