//! The interoperability test cases. A test is skipped if its client is not installed.
//!
//! - By client: [`nbdinfo`], [`nbdcopy`], [`qemu`], [`fio`], [`ext4`] (through nbdfuse and a loop
//!   device).
//! - Across clients: [`multi_conn`], [`restart`], [`old_clients`], [`snapshots`], [`telemetry`].
//! - Helpers: [`command`], [`map`], [`content`], [`mount`], [`cluster`].

mod cluster;
pub(crate) mod command;
pub(crate) mod content;
mod ext4;
mod fio;
pub(crate) mod map;
mod mount;
mod multi_conn;
mod nbdcopy;
mod nbdinfo;
mod old_clients;
mod qemu;
mod restart;
mod snapshots;
mod telemetry;

pub(crate) use self::cluster::{KIB, MIB, cluster};
