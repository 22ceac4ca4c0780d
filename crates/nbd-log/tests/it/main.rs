//! Tests of the log's public interface, mostly on a `MemoryDisk`.
#![expect(clippy::unwrap_used, reason = "clippy excuses test functions, not their helpers")]

mod append;
mod crash;
mod damage;
mod direct;
mod file_disk;
mod golden;
mod model;
mod retention;
mod support;
