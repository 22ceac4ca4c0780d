//! Real handshakes over loopback sockets, with certificates of `nbd-ca`.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod expiry;
mod handshakes;
mod local;
mod pem;
mod policy;
mod reloads;
mod streams;
mod support;
