//! The forwarder behind the local NBD socket of a host. Its clients need no address and no key, and
//! keep their connection when a server fails.
//!
//! ```text
//!  qemu ── Unix socket ──▶ Client: unanswered requests ──▶ Link ── TLS ──▶ a load balancer
//!                             ▲                             │ partial replies
//!                             └────── complete replies ─────┘
//! ```
//!
//! One task owns all state of one client. A `Link` owns all state of one connection to a server, so
//! dropping it forgets each partial reply. The next one sends all unanswered requests again.
//!
//! - [`program`]: the entry point of the service.
//! - `forwarder`: accepts clients, and ends the earlier client of a writer ID.
//! - `handshake`: answers a client's options with the answers of a server.
//! - `servers`: chooses a server, and attaches there.
//! - `resume`: which clients may continue at another server, and under which name.
//! - `session`: moves requests and replies, and replaces a lost server.
//! - `client`, `link`: the state of both sides.
//! - `buffers`: their input and output.

mod buffers;
mod client;
mod forwarder;
mod handshake;
pub mod limits;
mod link;
pub mod program;
mod resume;
mod servers;
mod session;

pub use forwarder::Forwarder;
pub use program::Args;
pub use servers::Servers;

/// Where the unit `nbd-socket.socket` listens.
pub const SYSTEM_PATH: &str = "/run/cinderblock/nbd.sock";

/// Besides root, only this group can open [`SYSTEM_PATH`].
pub const GROUP: &str = "cinderblock-nbd";
