//! Clients that go on in another process: from here, or to here.
//!
//! A session is handed over between two requests. Its task stops reading, lets everything under way
//! be answered and the answers be sent, and then offers the client's socket, together with what
//! the other process must know ([`Parcel`](parcel)). Since nothing of the session is pending,
//! nothing can be lost, doubled or answered twice: the other process resumes the session in the
//! log with a higher epoch, and numbers its mutations from where this one stopped.
//!
//! ```text
//!            turn                 all answered and sent          taken
//!  Staying ─────▶ Due (reads no  ───────────────────────▶ Offer ──────▶ gone; the socket is closed
//!     ▲           more requests)                            │            here without a goodbye
//!     │                 │ not within QUIESCE_MAX            │ kept
//!     └── Resting ◀─────┘ ◀─────────────────────────────────┘
//! ```
//!
//! A session whose shard has no majority cannot come to that point: it goes on here, and is tried
//! again until this process ends it. So does one whose client leaves its replies unread. (One that
//! is not attached and has requests pending does not even wait for the end of its turn: sessions of
//! other shards need it.)
//!
//! A client whose bytes are moved ([`splice`](super::splice)) needs no such point. The bytes that
//! are in this process at that moment go along with both sockets ([`SplicedParcel`](spliced)); all
//! others are in the kernel, and stay there.
//!
//! **Safety.** At any time one process owns the client. It changes with the answer to the offer:
//! this process neither reads nor writes the socket from the offer on; the other does neither
//! before it has said that it takes it. Whoever carries offers (not this module) answers "kept"
//! only if it is certain that the other has not taken it and never will; as long as that is open,
//! the session waits. An offer that is dropped unanswered ends the session here without a word to
//! the client, which may be the other's by then.
//!
//! - [`departure`]: the session's side. [`adopt`]: the other process.
//! - [`parcel`]: what is told of a session. [`spliced`]: of a client whose bytes are moved.
//! - This file: [`Handover`], which begins it.

mod adopt;
pub(super) mod departure;
mod parcel;
pub(super) mod spliced;

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use bytes::Bytes;
use nbd_service::Shutdown;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

pub use adopt::{Adopted, Adopter, NotAdopted};
pub use parcel::{MalformedSnapshot, PARCEL_BYTES_MAX};
pub(super) use parcel::{Parcel, UNREAD_BYTES_MAX};
pub use spliced::SPLICED_BYTES_MAX;

/// Sessions that stop reading at the same time in order to be handed over. One costs its client a
/// pause of some milliseconds, most of it for the resume in the log; were all to stop at once, the
/// last of thousands would wait for all others.
const DEPARTURES_AT_ONCE: usize = 32;

/// Hands the sessions of a process over. Clones are the same handover.
#[derive(Debug, Clone)]
pub struct Handover {
    round: Arc<Mutex<Round>>,
    turns: Arc<Semaphore>,
    stop: CancellationToken,
}

/// From one successor to the next.
#[derive(Debug)]
struct Round {
    /// Cancelled when the next successor comes, and with the process's shutdown: one thing to watch
    /// for sessions.
    stir: CancellationToken,
    /// Whom sessions are offered to, if there is somebody.
    offers: Option<mpsc::Sender<Offer>>,
}

/// How the client of an offer is served, and so what the other process is told of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfferKind {
    /// Its requests are carried. There is one socket: the client's.
    Session,
    /// Its bytes are moved. There are two sockets: the client's and the replica's.
    Spliced,
}

/// A client that asks to be taken over.
#[derive(Debug)]
pub struct Offer {
    kind: OfferKind,
    parcel: Bytes,
    sockets: Vec<OwnedFd>,
    answer: oneshot::Sender<Answer>,
}

/// What became of an offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    /// The session is the other process's.
    Taken,
    /// The session stays here.
    Kept,
}

impl Handover {
    /// Not begun.
    pub(super) fn new(shutdown: &Shutdown) -> Self {
        let stop = shutdown.token();
        let round = Round { stir: stop.child_token(), offers: None };
        let turns = Arc::new(Semaphore::new(DEPARTURES_AT_ONCE));
        Self { round: Arc::new(Mutex::new(round)), turns, stop }
    }

    /// Begins: from now on each session, also of clients that have yet to attach, offers itself as
    /// soon as it can, until [`end`](Self::end). Every offer is to be answered.
    #[must_use]
    pub fn begin(&self) -> mpsc::Receiver<Offer> {
        let (sender, offers) = mpsc::channel(1);
        let mut round = self.round.lock();
        round.offers = Some(sender);
        round.stir.cancel();
        offers
    }

    /// There is nobody to hand sessions over to: they stay, and are served as ever. It may begin
    /// again.
    pub fn end(&self) {
        *self.round.lock() = Round { stir: self.stop.child_token(), offers: None };
    }

    /// Cancelled when there is something to do for a session. Each session has a token of its own:
    /// clones of one share a lock, which every session would take each time that it is polled.
    fn stir(&self) -> CancellationToken {
        self.round.lock().stir.child_token()
    }

    /// Whom to offer a session to.
    fn offers(&self) -> Option<mpsc::Sender<Offer>> {
        self.round.lock().offers.clone()
    }
}

impl Offer {
    /// How the client is served.
    #[must_use]
    pub const fn kind(&self) -> OfferKind {
        self.kind
    }

    /// What the other process has to be told.
    #[must_use]
    pub fn parcel(&self) -> &[u8] {
        &self.parcel
    }

    /// The sockets, the client's first.
    #[must_use]
    pub fn sockets(&self) -> Vec<BorrowedFd<'_>> {
        self.sockets.iter().map(OwnedFd::as_fd).collect()
    }

    /// The other process has taken it.
    pub fn taken(self) {
        let _ = self.answer.send(Answer::Taken);
    }

    /// The other process has not taken it and never will.
    pub fn kept(self) {
        let _ = self.answer.send(Answer::Kept);
    }
}
