//! Tests of the store through its public interface.

#![expect(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    reason = "a test may panic, and its numbers are small"
)]

mod catalogue;
mod common;
mod concurrent;
mod copies;
mod crash;
mod ended;
mod faults;
mod fetched;
mod large;
mod level1;
mod log_tail;
mod misread;
mod model;
mod replicas;
mod reset;
mod resync;
mod returns;
mod rules;
mod scale;
mod shards;
mod space;
mod splits;
