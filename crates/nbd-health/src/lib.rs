//! Asks the nodes of a cluster, and judges its health. Knows no HTTP request, token or job.
//!
//! The console, `nbdctl health` and notifications only word this crate's verdict.
//!
//! - [`cluster`]: the gRPC client for shards and nodes. It retries during elections.
//! - [`paging`]: merges the lists of all shards.
//! - [`overview`]: the state of shards and nodes at one time, with health and warnings.
//! - [`operations`]: long-running operations, derived from an overview.
//! - [`limits`]: timeouts and thresholds.

pub mod cluster;
pub mod limits;
pub mod operations;
pub mod overview;
pub mod paging;
