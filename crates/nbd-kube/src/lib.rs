//! The service `nbd-kube`, which does in Kubernetes what would otherwise need a person.
//!
//! - [`program`]: the flags, and a thread for each duty.
//! - `api`: a blocking client of the Kubernetes API.

mod api;
#[cfg(test)]
mod mock;
pub mod program;

pub use program::Args;
