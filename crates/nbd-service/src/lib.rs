//! Infrastructure shared by all Cinderblock processes: configuration, logs, metrics, probes and
//! signals.
//!
//! This crate knows nothing about volumes, Raft or NBD. Code that fits none of these modules
//! belongs in a service.
//!
//! - [`cluster`]: [`ClusterConfig`], from `cluster.toml` or the environment, validated before any
//!   socket opens. The [`Reloader`] reads the file again on SIGHUP.
//! - [`units`]: [`ByteSize`] (`64MiB`) and [`HumanDuration`] (`250ms`), for configuration.
//! - [`format_level`]: the highest format level that this process supports.
//! - [`machine`]: the machine and the zone of this process.
//! - [`telemetry`]: logs to standard error and the Prometheus recorder.
//! - [`stderr`]: drops and counts the lines that cannot be written.
//! - [`recent_log`]: the latest log lines, in memory.
//! - [`trace`]: spans of sampled requests, sent to a collector.
//! - [`health`]: the readiness latch and the `/livez`, `/readyz`, `/metrics` routes.
//! - [`listen`]: binds listening sockets.
//! - [`tls`]: the flag `--tls`, and the tasks that reload and renew its certificate.
//! - [`http`]: an HTTP and HTTPS server with limits, and a blocking client.
//! - `process_metrics`: memory and descriptor usage, sampled at each scrape.
//! - [`open_files`]: raises the limit on open files.
//! - [`io_flusher`]: prevents writeback deadlocks with locally mounted volumes.
//! - [`shutdown`]: signals, the stop token, and draining tasks with a deadline.
//! - [`panics`]: a panic anywhere ends the service.
//! - [`program`]: process-wide setup and the runtime.
//! - [`tasks`]: starts tasks, and compiles the runtime's code for them only once.
//! - [`workers`]: threads for blocking work, and their replacement in simulations.
//! - [`exit`]: exit codes and the one-line error report.
//!
//! The order in which a service's `main` uses them:
//!
//! ```text
//! exit::parse_args ─▶ ClusterConfig::load ─▶ program::run: init_logging, metrics_recorder
//!     ─▶ bind sockets ─▶ Readiness::new, Shutdown::new
//!     ─▶ spawn tasks, serve_http(probes + own routes)
//!     ─▶ latches released: /readyz answers 200
//!     ─▶ wait_for_signal ─▶ Readiness::drain ─▶ Shutdown::drain(deadline) ─▶ exit code
//! ```

pub mod cluster;
pub mod exit;
pub mod format_level;
pub mod health;
pub mod http;
pub mod io_flusher;
pub mod listen;
pub mod machine;
pub mod open_files;
pub mod panics;
mod process_metrics;
pub mod program;
pub mod recent_log;
pub mod shutdown;
pub mod stderr;
pub mod telemetry;
pub mod tls;
pub mod trace;
pub mod units;
pub mod version;
pub mod workers;

pub use cluster::{
    ClusterConfig, ConfigError, HostPort, InvalidAddress, LiveCluster, NodeAddresses, NodeConfig,
    Reloader, VolumePolicy,
};
pub use exit::Failure;
pub use format_level::format_level_max;
pub use health::{Readiness, ReadyLatch};
pub use nbd_tasks as tasks;
pub use shutdown::Shutdown;
pub use telemetry::LogFormat;
pub use units::{ByteSize, HumanDuration};
