//! Volumes as block devices of the Linux kernel, which survive lost connections.
//!
//! This crate performs the NBD handshake and passes the socket to the kernel by netlink. The kernel
//! then needs no process, until the connection breaks. The device manager then passes a new socket.
//!
//! ```text
//!  nbdctl attach ──▶ state directory ◀── device manager: one task for each device
//!       │            (nbdN.toml)           │ new socket   ▲ LINK_DEAD
//!       ▼ first socket                     ▼              │
//!  ┌──────────────────────── the kernel's nbd driver ────────────────────────┐
//!  └──────┬──────────────────────────────────────┬───────────────────────────┘
//!         ▼ TCP                                  ▼ Unix socket ─▶ device manager ─▶ TLS
//! ```
//!
//! Every connection of a device names the device's [`WriterId`]. The shard's log ends the earlier
//! session when it opens the next, so a delayed write never overwrites a newer one.
//!
//! - `machine`: attach, detach, grow and list; the calls of `nbdctl`.
//! - `manager`: the device manager. [`program`] is its entry point.
//! - `dial`, `tcp`: find a server and open a session; socket options and the kernel's TCP table.
//! - `driver`, `device`: the kernel's driver, and how its timeouts are used.
//! - [`device_files`]: `/dev` in containers.
//! - [`direct_read`]: the child process that reads from an idle device.
//! - `first_session`, `writer_file`: how a new device replaces the machine's earlier one.
//! - `record`, `writer_id`: the state directory; the ID.
//! - `watchdog`: detects a server that answers nothing.
//! - [`refresher`]: keeps the addresses and certificates of enrolled clients current.
//! - [`risks`]: setups that can hang the machine.

mod device;
pub mod device_files;
mod dial;
pub mod direct_read;
mod driver;
mod error;
mod first_session;
pub mod limits;
mod machine;
mod manager;
pub mod program;
mod record;
pub mod refresher;
pub mod risks;
mod tcp;
#[cfg(test)]
mod tests;
mod watchdog;
mod writer_file;
mod writer_id;

pub use device::{Device, SYS_BLOCK};
pub use dial::{DialError, Migration, Session, Target, current_servers};
pub use driver::Activity;
pub use driver::local::LocalDevice;
pub use error::Error;
pub use machine::{AttachOptions, Growth, Listed, Machine, State};
pub use nbd_client::Preference;
pub use program::Args;
pub use record::STATE_DIRECTORY;
pub use tcp::connect as connect_to_server;
pub use watchdog::{Verdict, Watchdog};
pub use writer_file::WriterFile;
pub use writer_id::WriterId;
