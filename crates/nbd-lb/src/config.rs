//! The load balancer's settings, which are parsed and validated before any socket opens.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use nbd_front::limits::PROCESS_NAME_BYTES_MAX;
use nbd_front::{InvalidDefaultSize, check_default_size};
use nbd_map::{JoinFlags, SavedMap};
use nbd_model::FormatLevel;
use nbd_service::tls::{self, LoadError, Tls, TlsFlag};
use nbd_service::trace::{self, InvalidTrace};
use nbd_service::{ByteSize, ClusterConfig, HostPort, HumanDuration, LiveCluster, LogFormat};

/// Command line of `nbd-lb`. Flags can also be set through the listed environment variables.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "nbd-lb",
    version,
    about = "One address for all volumes of a cluster",
    long_about = "One address for all volumes of a cluster. Clients attach by volume name, and \
                  their requests go to the leader of the volume's shard. In replay mode, a leader \
                  change causes only a pause, never an error or a disconnect. Any number of load \
                  balancers can run side by side."
)]
pub struct Args {
    /// The cluster file. If omitted, the cluster is read from NBD_SHARDS.
    #[arg(long, env = "NBD_CLUSTER_FILE", value_name = "FILE")]
    pub cluster: Option<PathBuf>,

    #[command(flatten)]
    pub join: JoinFlags,

    /// A directory for the last cluster map. With it, the process finds its cluster after all nodes
    /// of its file or of --join have left.
    #[arg(long, env = "NBD_LB_STATE_DIR", value_name = "DIR")]
    pub state_dir: Option<PathBuf>,

    /// Name of this load balancer in the control API's session list: 1 to 255 bytes without control
    /// characters. Default: the host name.
    #[arg(long, env = "NBD_LB_NAME", value_name = "NAME")]
    pub name: Option<String>,

    /// Listen address for NBD clients.
    #[arg(long, env = "NBD_LB_NBD", default_value = "0.0.0.0:10809", value_name = "ADDR")]
    #[arg(value_parser = HostPort::parse_nbd)]
    pub nbd: HostPort,

    /// Listen address for health checks and metrics.
    #[arg(long, env = "NBD_LB_HTTP", default_value = "0.0.0.0:8080", value_name = "ADDR")]
    pub http: HostPort,

    /// How to forward connections. `replay` keeps unanswered requests and resends them to the next
    /// leader, so clients only pause when a replica fails. `splice` copies bytes in the kernel and
    /// uses less CPU, but clients must reconnect when their replica fails.
    #[arg(long, env = "NBD_LB_MODE", default_value = "replay", value_name = "replay|splice")]
    pub mode: Mode,

    /// Maximum number of client connections. Minimum 1.
    #[arg(long, env = "NBD_CONNECTIONS_MAX", default_value_t = 4096, value_name = "N",
          value_parser = clap::value_parser!(u32).range(1..))]
    pub connections_max: u32,

    /// Memory limit for the in-flight requests of all connections. At the limit, no request is read
    /// until others complete. From 64MiB to 4GiB.
    #[arg(long, env = "NBD_REQUEST_BYTES_MAX", default_value = "96MiB", value_name = "SIZE")]
    pub request_bytes_max: ByteSize,

    /// Unix socket for takeovers. A new load balancer receives the listening sockets and clients of
    /// the one running at this path, which then exits. Clients stay connected. If omitted,
    /// takeovers are disabled. Use a directory that only this user can write to.
    #[arg(long, env = "NBD_LB_TAKEOVER", value_name = "PATH")]
    pub takeover: Option<PathBuf>,

    /// How long to keep serving clients after SIGTERM, or clients that a takeover could not hand
    /// off. While draining, the process accepts no connections and is not ready (/readyz). This
    /// time plus --shutdown-deadline should be below the supervisor's grace period (Kubernetes:
    /// 30s). From 0s to 24h.
    #[arg(long, env = "NBD_LB_DRAIN_DEADLINE", default_value = "15s", value_name = "TIME")]
    pub drain_deadline: HumanDuration,

    /// How long shutdown waits for in-flight requests. From 0s to 1h.
    #[arg(long, env = "NBD_SHUTDOWN_DEADLINE", default_value = "10s", value_name = "TIME")]
    pub shutdown_deadline: HumanDuration,

    /// Name no volume on the open page /sessions. Set this if the cluster has projects.
    #[arg(long, env = "NBD_HIDE_VOLUME_NAMES", default_value = "false", value_name = "true|false",
          action = clap::ArgAction::Set)]
    pub hide_volume_names: bool,

    #[command(flatten)]
    pub tls: TlsFlag,

    /// Log lines as text or as JSON.
    #[arg(long, env = "NBD_LOG_FORMAT", default_value = "text", value_name = "text|json")]
    pub log_format: LogFormat,

    /// Validate the configuration, print the effective settings, and exit.
    #[arg(long)]
    pub check_config: bool,
}

/// How a client's connection is forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    /// Keep unanswered requests and resend them to the next leader.
    Replay,
    /// Copy bytes in the kernel; clients must reconnect after a replica fails.
    Splice,
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Replay => "replay",
            Self::Splice => "splice",
        })
    }
}

/// The valid range of `--request-bytes-max`. The largest request must fit.
const REQUEST_BYTES: std::ops::Range<u64> = 64 << 20..4 << 30;

const SHUTDOWN_DEADLINE_MAX: Duration = Duration::from_secs(3600);

const DRAIN_DEADLINE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The name of the machine, or of the container.
pub(crate) fn host_name() -> String {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if name.is_empty() { "nbd-lb".to_owned() } else { name }
}

/// Validated settings of one load balancer.
#[derive(Debug, Clone)]
pub struct Config {
    /// The configuration at the start. Use it only for settings that a reload cannot change.
    pub(crate) cluster: ClusterConfig,
    pub(crate) live: LiveCluster,
    pub(crate) saved_map: Option<SavedMap>,
    pub(crate) name: Arc<str>,
    pub(crate) nbd: HostPort,
    pub(crate) http: HostPort,
    pub(crate) mode: Mode,
    pub(crate) connections_max: u32,
    pub(crate) request_bytes_max: ByteSize,
    pub(crate) takeover: Option<PathBuf>,
    pub(crate) drain_deadline: Duration,
    pub(crate) shutdown_deadline: Duration,
    pub(crate) hide_volume_names: bool,
    pub(crate) trace: trace::Settings,
    pub(crate) tls: Option<Tls>,
    /// The highest format level that the service supports.
    pub(crate) level_max: FormatLevel,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidConfig {
    #[error("--name has {0} bytes: expected 1 to 255 bytes without control characters")]
    Name(usize),
    #[error("--nbd and --http are both {0}: give them different addresses")]
    SameAddress(HostPort),
    #[error("--request-bytes-max is {0}: expected 64MiB to below 4GiB")]
    RequestBytes(ByteSize),
    #[error(transparent)]
    DefaultSize(#[from] InvalidDefaultSize),
    #[error(transparent)]
    Trace(#[from] InvalidTrace),
    #[error(transparent)]
    Tls(#[from] LoadError),
    #[error("--mode splice cannot encrypt: use --mode replay, or omit --tls")]
    SpliceWithTls,
    #[error("{name} is {value}: expected {allowed}")]
    TimeOutOfRange {
        /// The flag.
        name: &'static str,
        value: HumanDuration,
        allowed: &'static str,
    },
}

impl Config {
    /// Validates the settings. The caller has already loaded `cluster`, so `args.cluster` is
    /// ignored.
    ///
    /// # Errors
    /// The first invalid setting.
    pub fn new(cluster: ClusterConfig, args: Args) -> Result<Self, InvalidConfig> {
        let Args { name, nbd, http, mode, connections_max, request_bytes_max, .. } = args;
        let Args { takeover, drain_deadline, shutdown_deadline, .. } = args;
        if nbd == http && nbd.port() != 0 {
            return Err(InvalidConfig::SameAddress(nbd));
        }
        if shutdown_deadline.get() > SHUTDOWN_DEADLINE_MAX {
            let (name, value) = ("--shutdown-deadline", shutdown_deadline);
            return Err(InvalidConfig::TimeOutOfRange { name, value, allowed: "at most 1h" });
        }
        if drain_deadline.get() > DRAIN_DEADLINE_MAX {
            let (name, value) = ("--drain-deadline", drain_deadline);
            return Err(InvalidConfig::TimeOutOfRange { name, value, allowed: "at most 24h" });
        }
        if !REQUEST_BYTES.contains(&request_bytes_max.bytes()) {
            return Err(InvalidConfig::RequestBytes(request_bytes_max));
        }
        let name = name.unwrap_or_else(host_name);
        if name.is_empty() || name.len() > PROCESS_NAME_BYTES_MAX || name.contains(char::is_control)
        {
            return Err(InvalidConfig::Name(name.len()));
        }
        let name = name.into();
        if mode == Mode::Splice && args.tls.dir.as_ref().is_some_and(|dir| !dir.is_empty()) {
            return Err(InvalidConfig::SpliceWithTls);
        }
        let tls = args.tls.open()?;
        check_default_size(cluster.volumes())?;
        let (drain_deadline, shutdown_deadline) = (drain_deadline.get(), shutdown_deadline.get());
        Ok(Self {
            saved_map: args.state_dir.as_deref().map(SavedMap::in_directory),
            live: LiveCluster::fixed(cluster.clone()),
            cluster,
            name,
            nbd,
            http,
            mode,
            connections_max,
            hide_volume_names: args.hide_volume_names,
            request_bytes_max,
            takeover,
            drain_deadline,
            shutdown_deadline,
            trace: trace::Settings::from_env(),
            tls,
            level_max: nbd_service::format_level_max(),
        })
    }

    /// Replaces the TLS directory. `None` turns TLS off.
    #[must_use]
    pub fn with_tls(self, tls: Option<Tls>) -> Self {
        Self { tls, ..self }
    }

    /// Validates the trace variables, for `--check-config`. A normal start only warns about them.
    ///
    /// # Errors
    /// The first invalid variable.
    pub fn check_traces(&self) -> Result<(), InvalidConfig> {
        Ok(self.trace.check()?)
    }

    /// Replaces the trace settings that were read from the environment.
    #[must_use]
    pub fn with_traces(self, trace: trace::Settings) -> Self {
        Self { trace, ..self }
    }

    /// Makes the service act like a release whose highest format level is `level_max`. Only for
    /// simulations.
    #[doc(hidden)]
    #[must_use]
    pub fn with_level_max(self, level_max: FormatLevel) -> Self {
        Self { level_max, ..self }
    }
}

/// The output of `--check-config`: the cluster as a `cluster.toml`, then this process's settings.
impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, name, nbd, http, mode, shutdown_deadline, .. } = self;
        let Self { connections_max, request_bytes_max, takeover, drain_deadline, .. } = self;
        let trace = &self.trace;
        let takeover =
            takeover.as_ref().map_or_else(|| "none".into(), |path| path.to_string_lossy());
        writeln!(f, "# cluster\n{}", cluster.to_toml().trim_end())?;
        writeln!(f, "\n# load balancer")?;
        writeln!(f, "name                 {name}")?;
        writeln!(f, "NBD                  {nbd}")?;
        writeln!(f, "HTTP                 {http}")?;
        writeln!(f, "mode                 {mode}")?;
        writeln!(f, "connections-max      {connections_max}")?;
        writeln!(f, "hide-volume-names    {}", self.hide_volume_names)?;
        writeln!(f, "request-bytes-max    {request_bytes_max}")?;
        writeln!(f, "tls                  {}", tls::describe(self.tls.as_ref()))?;
        writeln!(f, "traces               {trace}")?;
        writeln!(f, "takeover             {takeover}")?;
        writeln!(f, "drain-deadline       {}", HumanDuration::new(*drain_deadline))?;
        writeln!(f, "shutdown-deadline    {}", HumanDuration::new(*shutdown_deadline))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::CommandFactory as _;

    use super::*;

    const CLUSTER: &str = r#"
        name = "demo"
        [[nodes]]
        name = "a"
        nbd = "127.0.0.1:1"
        grpc = "127.0.0.1:2"
        http = "127.0.0.1:3"
        [[shards]]
        replicas = ["a"]
    "#;

    fn config(flags: &[&str]) -> Result<Config, InvalidConfig> {
        let cluster = ClusterConfig::from_toml(CLUSTER, Path::new("cluster.toml")).unwrap();
        let args = [&["nbd-lb"], flags].concat();
        Config::new(cluster, Args::try_parse_from(args).unwrap())
    }

    #[test]
    fn the_flags_are_sound() {
        Args::command().debug_assert();
    }

    #[test]
    fn effective_settings_are_printed() {
        let config = config(&["--name=lb-1", "--nbd=127.0.0.1:7", "--http=[::1]:8"]).unwrap();
        let text = config.to_string();
        for line in [
            "name = \"demo\"",
            "name                 lb-1\n",
            "NBD                  127.0.0.1:7\n",
            "[::1]:8",
            "replay",
        ] {
            assert!(text.contains(line), "{line}: {text}");
        }
        assert!(self::config(&["--mode=splice"]).unwrap().to_string().contains("splice"));
    }

    #[test]
    fn errors_name_the_invalid_flag() {
        let error = |flags: &[&str]| config(flags).unwrap_err().to_string();
        let same = error(&["--nbd=127.0.0.1:7", "--http=127.0.0.1:7"]);
        assert_eq!(same, "--nbd and --http are both 127.0.0.1:7: give them different addresses");
        assert!(config(&["--nbd=127.0.0.1:0", "--http=127.0.0.1:0"]).is_ok(), "two free ports");
        let unnamed = error(&["--name="]);
        assert!(unnamed.starts_with("--name has 0 bytes"), "{unnamed}");
        assert!(!config(&[]).unwrap().name.is_empty(), "the host's name");
        let long = format!("--name={}", "x".repeat(256));
        assert!(error(&[&long]).contains("expected 1 to 255 bytes"));
        let small = error(&["--request-bytes-max=1MiB"]);
        assert_eq!(small, "--request-bytes-max is 1MiB: expected 64MiB to below 4GiB");
        let long = error(&["--shutdown-deadline=2h"]);
        assert_eq!(long, "--shutdown-deadline is 2h: expected at most 1h");
        let long = error(&["--drain-deadline=25h"]);
        assert_eq!(long, "--drain-deadline is 25h: expected at most 24h");
        let spliced = error(&["--mode=splice", "--tls=tls"]);
        assert_eq!(spliced, "--mode splice cannot encrypt: use --mode replay, or omit --tls");
        let missing = error(&["--tls=missing"]);
        assert!(missing.starts_with("cannot use missing/ca-cert.pem: the file does"), "{missing}");
        assert!(config(&["--mode=splice", "--tls="]).unwrap().tls.is_none());
        assert!(Args::try_parse_from(["nbd-lb", "--mode=fast"]).is_err());
        assert!(Args::try_parse_from(["nbd-lb", "--nbd=some:where"]).is_err());
    }
}
