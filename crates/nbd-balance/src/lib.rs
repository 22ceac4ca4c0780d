//! A TCP proxy that gives several load balancers one address, for networks without such a service.
//!
//! The proxy knows one fact about NBD: the server speaks first. Clients go only to backends that
//! sent the NBD greeting. This excludes dead backends, and frozen ones whose kernel still accepts
//! connections.
//!
//! ```text
//!  client ─▶ app ─▶ choice: ranks the backends
//!                     │ race: connects in that order, 250 ms apart; the first greeting wins
//!                     ▼
//!                   backend ═════ splice ═════▶ nbd-lb
//! ```
//!
//! After the greeting, the proxy copies bytes until either side closes. It keeps no requests for
//! replay. When a backend dies, its clients are disconnected and must reconnect.
//!
//! - [`config`], [`limits`]: settings, limits and timeouts.
//! - `backend`: the health and connection count of one load balancer.
//! - `choice`, `race`: backend selection.
//! - [`app`]: startup and shutdown.
//! - `http`, `metrics`: `/health` and Prometheus metrics.
//! - [`program`]: the entry point and signal handling.

pub mod app;
mod backend;
mod choice;
pub mod config;
mod http;
pub mod limits;
mod metrics;
pub mod program;
mod race;

pub use app::Balancer;
pub use config::{Args, Config, InvalidConfig};
