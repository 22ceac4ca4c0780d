//! What the handlers share. Nothing here uses axum, so work without a request can use it too.
//!
//! - [`state`]: the state of the process, and the deadline of a request.
//! - [`scope`]: that state as one caller sees it.
//! - [`volumes`], [`snapshots`], [`export_name`], [`operations`]: find these for a caller.
//! - [`snapshot_groups`]: snapshots of several volumes at one instant.
//! - [`projects`]: adds up what each project has in all shards.
//! - [`redirects`]: follows and changes the names that lead to another shard.
//! - [`access`]: the certificates, tokens and invitations in the cluster map.
//! - [`records`]: the repositories, jobs, restores and receivers in the map.
//! - [`peers`]: the other control APIs, and who does which work.
//! - [`removal`]: whether the cluster has removed this machine.
//! - [`events`]: records changes.
//! - [`idempotency`]: keys for retries.
//! - [`sealing`]: encrypts the secrets in the cluster map.
//! - [`views`]: conversions to the types of the API.
//! - [`problem`]: the errors of requests.

pub(crate) mod access;
pub(crate) mod events;
pub(crate) mod export_name;
pub(crate) mod idempotency;
pub(crate) mod operations;
pub(crate) mod peers;
pub(crate) mod problem;
pub(crate) mod projects;
pub(crate) mod records;
pub(crate) mod redirects;
pub(crate) mod removal;
pub(crate) mod scope;
pub(crate) mod sealing;
pub(crate) mod snapshot_groups;
pub(crate) mod snapshots;
pub(crate) mod state;
pub(crate) mod views;
pub(crate) mod volumes;
