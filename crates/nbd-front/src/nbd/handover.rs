//! Transfers connections between two processes during a takeover.
//!
//! A connection is handed off between two requests. Its task stops reading and sends the replies to
//! all in-flight requests. The task then offers the client's socket with a [snapshot] of the
//! session. No request is pending, so none can be lost, repeated or answered twice. The new process
//! resumes the session with a higher epoch and continues its sequence numbers.
//!
//! ```text
//!           permit                 all answered and sent          taken
//!  Idle ────────▶ Due (reads no  ───────────────────────▶ Offer ──────▶ gone; the socket is closed
//!     ▲           more requests)                            │            here without a shutdown
//!     │                 │ not within QUIESCE_MAX            │ kept
//!     └── Backoff ◀─────┘ ◀─────────────────────────────────┘
//! ```
//!
//! A connection cannot quiesce if its shard has no majority, or if its client leaves replies
//! unread. Such a connection stays and retries until this process ends it. Permits limit how many
//! connections quiesce at the same time. A connection with pending requests and no leader releases
//! its permit early, so that connections of other shards can proceed.
//!
//! A [spliced](super::splice) connection need not quiesce. Both sockets are sent with the bytes
//! that this process has buffered. All other bytes stay in the kernel.
//!
//! # Ownership
//!
//! One process owns a client at any time, and ownership passes with the reply to the offer. The old
//! process does not use the socket after making the offer. The new process does not use it before
//! accepting. The caller that transports offers may reply "kept" only if the new process certainly
//! has not taken the client and never will. The connection waits for the reply. If an offer is
//! dropped, the connection ends here silently, because the new process may own the client.
//!
//! - [`HandOffController`]: starts and stops the hand-off of all connections.
//! - [`hand_off`]: the old process's side. [`super::takeover`]: the new process's side.
//! - [`snapshot`], [`spliced`]: the state sent for a session and for a spliced connection.

pub(super) mod hand_off;
mod snapshot;
pub(super) mod spliced;

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use bytes::Bytes;
use nbd_service::Shutdown;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

pub use snapshot::{MalformedSnapshot, SESSION_SNAPSHOT_BYTES_MAX};
pub(super) use snapshot::{SessionSnapshot, UNREAD_BYTES_MAX};
pub use spliced::SPLICED_SNAPSHOT_BYTES_MAX;

/// Maximum number of connections that quiesce at the same time. A hand-off pauses a client for a
/// few milliseconds, mostly to resume the session. Without a limit, the last of thousands of
/// clients would pause until all others are done.
const CONCURRENT_HAND_OFFS_MAX: usize = 32;

/// Controls the hand-off of all connections of a process. Clones share the state.
#[derive(Debug, Clone)]
pub struct HandOffController {
    round: Arc<Mutex<Round>>,
    permits: Arc<Semaphore>,
    stop: CancellationToken,
}

/// The state of the hand-off to one successor.
#[derive(Debug)]
struct Round {
    /// Cancelled when a successor appears or the process shuts down. Connections thus watch one
    /// token for both events.
    wakeup: CancellationToken,
    /// The channel to the successor, if there is one.
    offers: Option<mpsc::Sender<Offer>>,
}

/// How an offered client is served, which determines the snapshot format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfferKind {
    /// The front end decodes the requests. The offer holds the client's socket.
    Session,
    /// The front end forwards bytes. The offer holds the client's and the replica's socket.
    Spliced,
}

/// A connection that is ready to be taken over.
#[derive(Debug)]
pub struct Offer {
    kind: OfferKind,
    snapshot: Bytes,
    sockets: Vec<OwnedFd>,
    answer: oneshot::Sender<OfferReply>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OfferReply {
    /// The other process now owns the connection.
    Taken,
    /// The connection stays in this process.
    Kept,
}

impl HandOffController {
    pub(super) fn new(shutdown: &Shutdown) -> Self {
        let stop = shutdown.token();
        let round = Round { wakeup: stop.child_token(), offers: None };
        let permits = Arc::new(Semaphore::new(CONCURRENT_HAND_OFFS_MAX));
        Self { round: Arc::new(Mutex::new(round)), permits, stop }
    }

    /// Starts the hand-off. Until [`end`](Self::end), every current and future connection offers
    /// itself as soon as it can. The caller must answer every offer.
    #[must_use]
    pub fn begin(&self) -> mpsc::Receiver<Offer> {
        let (sender, offers) = mpsc::channel(1);
        let mut round = self.round.lock();
        round.offers = Some(sender);
        round.wakeup.cancel();
        offers
    }

    /// Stops the hand-off, so that the remaining connections stay. A hand-off may begin again
    /// later.
    pub fn end(&self) {
        *self.round.lock() = Round { wakeup: self.stop.child_token(), offers: None };
    }

    /// Returns a token that is cancelled on hand-off or shutdown. Each connection gets a child
    /// token, because clones share a lock that every poll would take.
    fn wakeup(&self) -> CancellationToken {
        self.round.lock().wakeup.child_token()
    }

    /// The channel to the successor, if there is one.
    fn offers(&self) -> Option<mpsc::Sender<Offer>> {
        self.round.lock().offers.clone()
    }
}

impl Offer {
    #[must_use]
    pub const fn kind(&self) -> OfferKind {
        self.kind
    }

    /// The encoded state for the other process.
    #[must_use]
    pub fn snapshot(&self) -> &[u8] {
        &self.snapshot
    }

    /// The sockets, the client's first.
    #[must_use]
    pub fn sockets(&self) -> Vec<BorrowedFd<'_>> {
        self.sockets.iter().map(OwnedFd::as_fd).collect()
    }

    /// Reports that the other process has taken the connection.
    pub fn taken(self) {
        let _ = self.answer.send(OfferReply::Taken);
    }

    /// Reports that the other process has not taken the connection and never will.
    pub fn kept(self) {
        let _ = self.answer.send(OfferReply::Kept);
    }
}
