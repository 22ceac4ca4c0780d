//! The control API: manages volumes and the cluster with JSON over HTTP.
//!
//! It translates HTTP requests into calls to the replicas, which [`nbd_health`] makes and judges.
//! It also runs backup jobs and sends notifications. Shard 0 has their state, so any number of
//! processes can run side by side. The service contains no storage or Raft logic.
//!
//! - [`config`], [`limits`]: settings, limits and timeouts.
//! - `tokens`: bearer tokens and roles.
//! - `repositories`, `jobs`, `restores`: the cluster's own backups, which run in `copies`.
//! - `notifications`: sends the problems of health to receivers.
//! - `service`: what the handlers share, such as finding a volume. It knows no HTTP.
//! - `http`: routes, input validation, error responses, the OpenAPI document and the web console.
//! - [`app`]: startup and shutdown.
//! - [`program`]: the entry point and signal handling.
//! - `metrics`: Prometheus metrics.

pub mod app;
pub mod config;
pub mod limits;
pub mod program;

mod copies;
mod http;
mod jobs;
mod metrics;
mod notifications;
mod repositories;
mod restores;
mod service;
mod tokens;

pub use app::{ControlApi, StartError};
pub use config::{Args, Config, HostName, InvalidConfig, InvalidHostName};
pub use http::support_bundle::archive as support_bundle_archive;
pub use service::sealing::SealingKeyError;
pub use tokens::{Role, TokenFileError, create_token};
