//! The service `nbd-kube`, which does in Kubernetes what would otherwise need a person.
//!
//! - [`program`]: the flags, and a thread for each duty.
//! - `failover`, `machines`: the pods of lost machines; which machines are lost.
//! - `claims`: pods whose volume has failed, or is in use elsewhere.
//! - `updates`: the outdated pods of nodes.
//! - `secrets`, `network_policy`: the token and the certificates; who may connect without TLS.
//! - `installation`, `events`, `objects`: the calls and types that these duties share.
//! - `api`: a blocking client of the Kubernetes API.

mod api;
mod claims;
mod events;
mod failover;
mod installation;
mod machines;
#[cfg(test)]
mod mock;
mod network_policy;
mod objects;
pub mod program;
mod secrets;
#[cfg(test)]
mod tests;
mod updates;

pub use program::Args;
