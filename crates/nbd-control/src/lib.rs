//! The control API: manages volumes and the cluster with JSON over HTTP.
//!
//! It translates HTTP requests into calls to the replicas, which [`nbd_health`] makes and judges.
//! It also runs backup jobs and sends notifications. Shard 0 has their state, so any number of
//! processes can run side by side. The service contains no storage or Raft logic.
//!
//! - [`config`], [`limits`]: settings, limits and timeouts.
//! - `tokens`: bearer tokens and roles.
//! - `http`: routes, input validation, error responses, the OpenAPI document and the web console.
//! - `background`: backup jobs, restores and notifications, which run without a request.
//! - `service`: what both share, such as finding a volume. Imports run in this order only.
//! - [`app`]: startup and shutdown.
//! - [`program`]: the entry point and signal handling.
//! - `metrics`: Prometheus metrics.

pub mod app;
pub mod config;
pub mod limits;
pub mod program;

mod background;
mod http;
mod metrics;
mod service;
mod tokens;

pub use app::{ControlApi, StartError};
pub use config::{Args, Config, HostName, InvalidConfig, InvalidHostName};
pub use http::support_bundle::archive as support_bundle_archive;
pub use service::removal::Removal;
pub use service::sealing::SealingKeyError;
pub use tokens::{Role, TokenFileError, create_token};
