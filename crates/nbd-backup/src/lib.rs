//! Backup repositories.

pub mod store;
