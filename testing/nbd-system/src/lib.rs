//! Scenarios that run a whole deployment under a verified load. This crate is not shipped.
//!
//! The tests in `tests/system` run short versions. The program runs the full ones, for
//! `cargo xtask`.
//!
//! - [`chaos`]: a seeded schedule of faults.
//! - [`upgrade`]: processes that change between two versions.
//! - [`operations`]: the procedures of the manual, on machines with systemd.
//! - [`compose`]: the containers of `compose.yaml`.
//! - [`install`]: the packages, away from the checkout.
//!
//! [`garage`] is the S3 server for the tests and the benchmark of backups.
//! [`libvirt`] has the hosts between which a virtual machine migrates.
//! [`receivers`] has the servers that get notifications.

pub mod chaos;
pub mod compose;
pub mod garage;
pub mod install;
pub mod libvirt;
pub mod operations;
pub mod receivers;
mod subprocess;
mod totals;
pub mod upgrade;

pub use self::totals::Totals;
