//! TCP helpers shared by all processes.
//!
//! - [`connect`]: [`Connector`] connects to a host name. It tries several addresses, and falls back
//!   to cached ones when the resolver does not answer.
//! - [`mod@listen`]: [`listen()`] opens a listening socket, and waits until the machine has the
//!   address.
//! - [`own_address`]: the addresses of this machine.
//! - [`socket_end`]: tells whether the peer of a socket has closed it.
//! - [`splice`]: forwards bytes between two connections within the kernel.
//! - [`set_options`]: socket options for client traffic.
//! - [`PeerWatch`]: detects that the peer's machine is dead.
//! - [`pauses()`]: detects that this process was paused.
//! - [`Backoff`]: the delays between attempts.
//!
//! This crate does not know what is sent over a connection.

mod backoff;
pub mod connect;
pub mod listen;
pub mod own_address;
mod pauses;
mod peer_watch;
mod socket_diag;
pub mod socket_end;
pub mod splice;

pub use backoff::Backoff;
pub use connect::{AddressCheck, Connector, RevalidatingConnection};
pub use listen::{canonical, listen};
pub use pauses::{PAUSE_MIN, Pauses, has_just_paused, pauses, since_boot};
pub use peer_watch::{PeerWatch, SILENCE_MAX, peer_answers, set_options};

/// Size of the padding that tests whether a link passes large packets. It fills the largest jumbo
/// frame.
pub const PADDING_BYTES: usize = 9216;
