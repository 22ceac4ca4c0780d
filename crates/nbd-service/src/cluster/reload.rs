//! Reads `cluster.toml` again on SIGHUP. A file takes effect as a whole, or not at all.
//!
//! | metric | meaning |
//! | --- | --- |
//! | `config_reloads_total` | reloads, by `result`: `ok` or `failed` |
//! | `config_last_reload_successful` | 0 from a failed reload until a successful one, otherwise 1 |
//! | `config_digest` | [`ClusterConfig::digest`] of the configuration in effect |

use std::convert::Infallible;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use metrics::{counter, describe_counter, describe_gauge, gauge};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{error, info};

use super::change::{self, RunningNode};
use super::{ClusterConfig, LiveCluster};
use crate::exit::Failure;
use crate::tasks::{self, BoxFuture};
use crate::workers::run_blocking;

/// A reload error quotes a line of the file, and travels to the control API. This limit keeps the
/// reply small if the file is not text.
const ERROR_CHARS_MAX: usize = 1000;

/// Reloads the configuration of a process.
#[derive(Debug)]
pub struct Reloader {
    /// `None` if the configuration comes from the environment or from `--join`.
    file: Option<PathBuf>,
    live: LiveCluster,
    hangups: Signal,
}

/// Describes the node of this process at the time of a reload.
type DescribeNode<'a> = &'a (dyn Fn() -> Option<RunningNode> + Sync);

impl Reloader {
    /// Starts with `live`, which was read from `file`. From now on, a SIGHUP waits for
    /// [`run`](Self::run). Needs a runtime.
    ///
    /// # Errors
    /// The operating system refuses a signal handler.
    pub fn install(live: LiveCluster, file: Option<PathBuf>) -> Result<Self, Failure> {
        Self::register_metrics(&live.file());
        let hangups = signal(SignalKind::hangup()).context("watch for SIGHUP")?;
        let file = file.filter(|_| !live.file().has_joined());
        Ok(Self { file, live, hangups })
    }

    /// Gives the metrics their values before the first reload. A service without a reloader calls
    /// this itself, so that all services have the same metrics.
    pub fn register_metrics(config: &ClusterConfig) {
        describe_counter!("config_reloads_total", "Reloads of the cluster file, by result.");
        describe_gauge!("config_last_reload_successful", "0 if the last reload failed, else 1.");
        describe_gauge!("config_digest", "Checksum of the cluster configuration in effect.");
        for result in ["ok", "failed"] {
            counter!("config_reloads_total", "result" => result).increment(0);
        }
        gauge!("config_last_reload_successful").set(1);
        gauge!("config_digest").set(config.digest());
    }

    /// Reloads in the background until the process ends. For a process without replicas.
    pub fn spawn(self) {
        tasks::spawn(self.run(&|| None));
    }

    /// Reloads at each SIGHUP. `node` describes the node that this process runs.
    #[must_use]
    pub fn run(mut self, node: DescribeNode<'_>) -> BoxFuture<'_, Infallible> {
        Box::pin(async move {
            while self.hangups.recv().await.is_some() {
                match &self.file {
                    Some(file) => self.reload(file, node).await,
                    None if self.live.file().has_joined() => {
                        info!("nothing to reload: with --join, the map describes the cluster");
                    }
                    None => info!("nothing to reload: the environment describes the cluster"),
                }
            }
            std::future::pending().await
        })
    }

    async fn reload(&self, file: &Path, node: DescribeNode<'_>) {
        let (old, path) = (self.live.file(), file.to_owned());
        let loaded = run_blocking(move || ClusterConfig::load(&path)).await;
        let checked = loaded.map_err(anyhow::Error::new).and_then(|new| {
            let node = node();
            change::check(&old, &new, self.live.known_id(), node.as_ref())?;
            if let Some(node) = node.filter(|_| !self.live.follows_map()) {
                change::check_shards(&old, &new, &node)?;
            }
            Ok(new)
        });
        let (file, result) = (file.display(), if checked.is_ok() { "ok" } else { "failed" });
        match checked {
            Ok(new) => {
                let (changed, digest) = (new != *old, format!("{:08x}", new.digest()));
                self.live.reloaded(Ok(new));
                info!(%file, changed, %digest, "configuration reloaded");
            }
            Err(error) => {
                let reason = describe(&error);
                error!(%file, reason, "cannot reload the configuration: the old one stays");
                self.live.reloaded(Err(reason));
            }
        }
        self.set_gauges();
        counter!("config_reloads_total", "result" => result).increment(1);
    }

    fn set_gauges(&self) {
        gauge!("config_last_reload_successful").set(u8::from(self.live.reload_error().is_none()));
        gauge!("config_digest").set(self.live.file().digest());
    }
}

/// The reason for a failed reload, and the remedy.
fn describe(error: &anyhow::Error) -> String {
    let mut text: String = format!("{error:#}").chars().take(ERROR_CHARS_MAX).collect();
    if !error.is::<change::RefusedChange>() {
        text += "; correct the file, and reload again";
    }
    text
}
