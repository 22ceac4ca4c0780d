//! Tests the shipped `compose.yaml` under faults: `cargo xtask compose-test`.
//!
//! The test builds the image of `deploy/Dockerfile` from a prebuilt program, and starts a separate
//! compose project on free ports. It checks health probes, metrics, traces and third-party clients.
//! It then kills, freezes and partitions containers, and allows no wrong byte and no error reply.
//!
//! The test needs Docker and compose, but no registry: an in-process span collector replaces
//! Jaeger. All resources carry the project's name, and are removed even if the test is killed.
//!
//! - `scenario`: the whole test. `steps`: its progress output.
//! - `cluster`: the compose project. `image`: its image.
//! - `trial`: the sequence of faults under load. `fault`: the faults of one container.
//! - `churn`: short-lived clients during a fault.
//! - `clients`, `metrics`, `traces`: the other checks.
//! - `tls`: the same cluster with TLS.
//! - `engine`: Docker and compose. `poll`: timeouts.
//! - `sweeper`: removes all resources.

mod churn;
mod clients;
mod cluster;
mod engine;
mod fault;
mod image;
mod metrics;
mod poll;
mod scenario;
mod steps;
mod sweeper;
mod tls;
mod traces;
mod trial;

use std::path::PathBuf;

pub use self::scenario::run;
pub use self::sweeper::sweep_after_stdin as sweep;

/// What to test.
#[derive(Debug, clap::Args)]
pub struct TestArgs {
    /// The `nbdctl` binary for the image. Shared libraries are copied too.
    #[arg(long)]
    pub program: PathBuf,
    /// Require a static binary, as in a release.
    #[arg(long)]
    pub shipped: bool,
    /// Run only the case with TLS.
    #[arg(long)]
    pub only_tls: bool,
}
