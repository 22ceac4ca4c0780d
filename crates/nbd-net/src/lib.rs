//! TCP helpers shared by all processes.
//!
//! - [`connect`]: [`Connector`] connects to a host name. It tries several addresses, and falls back
//!   to cached ones when the resolver does not answer.
//! - [`mod@listen`]: [`listen()`] opens a listening socket, and waits until the machine has the
//!   address.
//!
//! This crate does not know what is sent over a connection.

pub mod connect;
pub mod listen;

pub use connect::{AddressCheck, Connector, RevalidatingConnection};
pub use listen::{canonical, listen};
