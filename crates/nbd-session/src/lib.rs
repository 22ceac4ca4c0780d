//! The client side of a session: every request takes effect once and is answered once, over any
//! number of attachments. A read that is partly answered is continued by the next attachment.
//!
//! A session attaches to its shard's leader, and reattaches with a higher epoch whenever that
//! leader may be gone. It then resends all unanswered requests. By then the log has fenced all
//! older epochs. The log answers already applied mutations from the session's result window.
//!
//! ```text
//!             begin_attach                      attached
//!  Detached ───────────────▶ Attaching(epoch) ───────────▶ Attached(epoch)
//!     ▲                          │   ▲                       │   │
//!     └────────attach_failed─────┘   └──────begin_attach─────┘   │
//!     └───────────────detached, or a stale epoch─────────────────┘
//!  Gone: the log does not know the session; this state is final
//! ```
//!
//! The crate does no I/O. The owner of a [`ClientSession`] transports requests and replies, and
//! decides when an attachment has failed.
//!
//! - [`session`]: [`ClientSession`], the state machine.
//! - [`local_reads`]: [`LocalReads`], which decides whether a follower may answer a read.
//! - [`read_speed`]: [`ReadSpeed`], which finds a follower that is much slower than the leader.
//! - [`command`]: [`with_epoch`], which patches a command for resending.

#![warn(missing_docs)]

pub mod command;
pub mod local_reads;
pub mod read_speed;
pub mod session;

pub use command::with_epoch;
pub use local_reads::{LocalReads, ReadRoute};
pub use read_speed::ReadSpeed;
pub use session::{
    AttachmentState, ClientSession, MutationResult, PieceResult, Query, QueryId, Resend,
};
