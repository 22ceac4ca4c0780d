//! Settings of a replica process. They are validated before any socket opens, and never change.

mod reserve;

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use clap::{CommandFactory as _, Parser};
use nbd_front::{InvalidDefaultSize, check_default_size};
use nbd_map::JoinFlags;
use nbd_model::{FormatLevel, InvalidName, NodeFlags, NodeName, ShardId, Zone};
use nbd_replica_core::sessions::hosted::HostingSettings;
use nbd_rpc::{KnownCluster, OwnRole, Security};
use nbd_service::tls::{self, Tls, TlsFlag};
use nbd_service::trace::{self, InvalidTrace};
use nbd_service::{ByteSize, ClusterConfig, HumanDuration, LiveCluster, LogFormat, NodeAddresses};

pub use self::reserve::ReservePercent;
use crate::placement::copy_rate::CopyRate;
pub use crate::repair::scrub::pace::ScrubRate;

/// Command line of `nbd-replica`. Environment variables can replace the flags.
#[derive(Debug, Clone, Parser)]
#[command(name = "nbd-replica", version, about = "Serves the replicas of one node over NBD")]
pub struct Args {
    /// The cluster file. Without it the cluster is taken from NBD_SHARDS.
    #[arg(long, env = "NBD_CLUSTER_FILE", value_name = "FILE")]
    pub cluster: Option<PathBuf>,

    #[command(flatten)]
    pub join: JoinFlags,

    /// Name of this node in the cluster. With --join, the default is the name in the data
    /// directory, or else the host name.
    #[arg(long, env = "NBD_NODE", value_name = "NAME", required_unless_present = "join")]
    pub node: Option<NodeName>,

    /// The rack, room or machine of this node. The replicas of a shard go to different zones.
    /// Default: the host of the gRPC address. Only a new value overrides `nbdctl node set --zone`.
    #[arg(long, env = "NBD_ZONE", value_name = "NAME")]
    pub zone: Option<String>,

    /// With --join: the host name or IP address at which others reach this node. Default: the
    /// address from which the node connects to the cluster.
    #[arg(long, env = "NBD_ADVERTISE", value_name = "HOST")]
    pub advertise: Option<String>,

    /// With --join: the port for NBD clients.
    #[arg(long, env = "NBD_NODE_NBD_PORT", default_value_t = 11001, value_name = "PORT")]
    pub nbd_port: u16,

    /// With --join: the port for other processes of the cluster.
    #[arg(long, env = "NBD_NODE_GRPC_PORT", value_name = "PORT")]
    #[arg(default_value_t = nbd_service::cluster::JOINED_GRPC_PORT)]
    pub grpc_port: u16,

    /// With --join: the port for health checks and metrics.
    #[arg(long, env = "NBD_NODE_HTTP_PORT", default_value_t = 11003, value_name = "PORT")]
    pub http_port: u16,

    /// Where this node keeps its data. Created if missing.
    #[arg(long, env = "NBD_DATA_DIR", value_name = "DIR")]
    pub data_dir: PathBuf,

    /// Take an empty or missing data directory for a disk that is not mounted. The node then writes
    /// nothing, waits, and exits with code 75, so that its supervisor starts it again.
    #[arg(long, env = "NBD_WAIT_FOR_DATA", default_value = "false", value_name = "true|false",
          action = clap::ArgAction::Set)]
    pub wait_for_data: bool,

    /// Start only if the data directory is on dm-crypt. Otherwise the node writes nothing, and
    /// exits with code 75, so that its supervisor starts it again.
    #[arg(long, env = "NBD_REQUIRE_ENCRYPTED_DISK", default_value = "false", num_args = 0..=1,
          default_missing_value = "true", value_name = "true|false", action = clap::ArgAction::Set)]
    pub require_encrypted_disk: bool,

    #[command(flatten)]
    pub tuning: Tuning,

    /// Exit with code 75 after being isolated for this long, so that a supervisor restarts the
    /// node. Isolated means that a leader receives nothing from the node, and no shard needs the
    /// node. At least 5s; 0s disables the exit.
    #[arg(long, env = "NBD_ISOLATION_EXIT", default_value = "0s", value_name = "TIME")]
    pub isolation_exit: HumanDuration,

    #[command(flatten)]
    pub tls: TlsFlag,

    /// Log lines as text or as JSON.
    #[arg(long, env = "NBD_LOG_FORMAT", default_value = "text", value_name = "text|json")]
    pub log_format: LogFormat,

    /// Check the configuration, print the effective settings, and exit.
    #[arg(long)]
    pub check_config: bool,

    /// Delete the damaged log of a stopped node, and exit. The node returns to its last checkpoint,
    /// and later writes are lost unless the next leader has them. An intact log is kept. Needs only
    /// --node and --data-dir.
    #[arg(long, conflicts_with = "check_config")]
    pub discard_damaged_log: bool,
}

/// Tuning flags, shared by `nbd-replica` and the nodes of `nbdctl up`.
#[derive(Debug, Clone, Parser)]
pub struct Tuning {
    /// Maximum number of concurrent NBD connections. At least 1.
    #[arg(long, env = "NBD_CONNECTIONS_MAX", default_value_t = 4096, value_name = "N",
          value_parser = clap::value_parser!(u32).range(1..))]
    pub connections_max: u32,

    /// Memory for the in-flight requests of all connections. At the limit, the node reads no new
    /// requests until others are answered. From 64MiB to 4GiB.
    #[arg(long, env = "NBD_REQUEST_BYTES_MAX", default_value = "96MiB", value_name = "SIZE")]
    pub request_bytes_max: ByteSize,

    /// Size of one log file; fixed when the data directory is created. From 4MiB to 1GiB.
    #[arg(long, env = "NBD_LOG_SEGMENT_BYTES", default_value = "64MiB", value_name = "SIZE")]
    pub log_segment_bytes: ByteSize,

    /// Maximum size of the log. Writers are slowed down above 60 % of it. At least 4 segments.
    #[arg(long, env = "NBD_LOG_BYTES_MAX", default_value = "1GiB", value_name = "SIZE")]
    pub log_bytes_max: ByteSize,

    /// Bytes of recent log data kept in memory for reads and checkpoints.
    #[arg(long, env = "NBD_LOG_CACHE_BYTES", default_value = "48MiB", value_name = "SIZE")]
    pub log_cache_bytes: ByteSize,

    /// Run a checkpoint after this much new log data. At most half of the maximum log size.
    #[arg(long, env = "NBD_CHECKPOINT_LOG_BYTES", default_value = "256MiB", value_name = "SIZE")]
    pub checkpoint_log_bytes: ByteSize,

    /// Store the whole 64 KiB chunks of a log write directly in the data file, if they total this
    /// size. This saves a copy, and costs a second flush. Use 1MiB for hard disks; 0 turns it off.
    #[arg(long, env = "NBD_DIRECT_WRITE_BYTES", default_value = "128KiB", value_name = "SIZE")]
    pub direct_write_bytes: ByteSize,

    // This field comes first, because clap removes the flag's value when it fills the next one.
    /// The value of `--space-reserve`, if that is a percentage.
    #[command(flatten)]
    pub space_reserve_percent: ReservePercent,

    /// Space to keep free on the file system: a size, or a percentage such as 20%. Writes that
    /// would allocate this space are refused.
    #[arg(long, env = "NBD_SPACE_RESERVE", default_value = "256MiB", value_name = "SIZE",
          value_parser = reserve::parse_size)]
    pub space_reserve: ByteSize,

    /// This node's part of a disk that it shares. Placement and health take it as the size of the
    /// disk. It refuses no write. 0 is the whole disk.
    #[arg(long, env = "NBD_CAPACITY", default_value = "0", value_name = "SIZE")]
    pub capacity: ByteSize,

    /// What happens to automatic snapshots while a disk is almost full. `delete` removes the oldest
    /// ones if that ends the shortage. `keep` prefers ENOSPC. The leader's setting applies.
    #[arg(
        long,
        env = "NBD_SNAPSHOTS_WHEN_FULL",
        default_value = "delete",
        value_name = "delete|keep"
    )]
    pub snapshots_when_full: SnapshotsWhenFull,

    /// Extra log to keep for replicas that fall behind. Older entries move to the backlog. Capped
    /// at a quarter of the maximum log size; 0 keeps nothing, and no backlog.
    #[arg(long, env = "NBD_LOG_RETENTION_BYTES", default_value = "256MiB", value_name = "SIZE")]
    pub log_retention_bytes: ByteSize,

    /// Maximum disk space for the writes that absent or copying replicas have missed. Only free
    /// space is used. A replica that is further behind copies the changed chunks; 0 turns it off.
    #[arg(long, env = "NBD_BACKLOG_BYTES_MAX", default_value = "1TiB", value_name = "SIZE")]
    pub backlog_bytes_max: ByteSize,

    /// How the leader confirms reads. `lease` answers locally while the leader holds a lease.
    /// `quorum` asks a majority for each read, and needs no clocks. `exclusive` uses the lease only
    /// for single writers and readers of snapshots. Use `quorum` or `exclusive` in virtual machines
    /// that are paused or live-migrated. Nodes can be switched one at a time.
    #[arg(
        long,
        env = "NBD_READ_MODE",
        default_value = "lease",
        value_name = "lease|exclusive|quorum"
    )]
    pub read_mode: ReadModeArg,

    /// Let single writers and readers of snapshots read from a follower on their server's machine.
    /// With `false`, this node takes no part in that, as a leader or as a follower.
    #[arg(long, env = "NBD_LOCAL_READS", default_value = "true", value_name = "true|false",
          action = clap::ArgAction::Set)]
    pub local_reads: bool,

    /// Maximum rate at which new or lagging replicas copy data to catch up. At least 1MiB. 0
    /// means this node's share of `nbdctl cluster set --copy-rate`.
    #[arg(long, env = "NBD_RESYNC_BYTES_PER_SECOND", default_value = "0", value_name = "SIZE")]
    pub resync_bytes_per_second: ByteSize,

    /// Rate at which the shards that this node leads copy data to flatten volumes.
    #[arg(
        long,
        env = "NBD_FLATTEN_BYTES_PER_SECOND",
        default_value = "64MiB",
        value_name = "SIZE"
    )]
    pub flatten_bytes_per_second: ByteSize,

    /// Rate at which the background scrub verifies stored data; 0 disables the scrub. `auto` is
    /// 8MiB, or as much more as one pass in 14 days needs.
    #[arg(long, env = "NBD_SCRUB_BYTES_PER_SECOND", default_value = "auto", value_name = "SIZE")]
    pub scrub_bytes_per_second: ScrubRate,

    /// Pause between two scrub passes.
    #[arg(long, env = "NBD_SCRUB_INTERVAL", default_value = "24h", value_name = "TIME")]
    pub scrub_interval: HumanDuration,

    /// Close a session after this long without an attachment. If its front end returns later, the
    /// client is disconnected. At least 1s.
    #[arg(long, env = "NBD_SESSION_EXPIRY", default_value = "1h", value_name = "TIME")]
    pub session_expiry: HumanDuration,

    /// Let another single writer take a volume after the machine of its single writer was silent
    /// for this long. At least 1s.
    #[arg(long, env = "NBD_WRITER_TIMEOUT", default_value = "30s", value_name = "TIME")]
    pub writer_timeout: HumanDuration,

    /// Name no volume on the open page /sessions. Set this if the cluster has projects.
    #[arg(long, env = "NBD_HIDE_VOLUME_NAMES", default_value = "false", value_name = "true|false",
          action = clap::ArgAction::Set)]
    pub hide_volume_names: bool,

    /// Keep events and samples for `nbdctl events` and the charts of the console.
    #[arg(long, env = "NBD_HISTORY", default_value = "true", value_name = "true|false",
          action = clap::ArgAction::Set)]
    pub history: bool,

    /// How long /health waits for its counter update to commit.
    #[arg(long, env = "NBD_HEALTH_DEADLINE", default_value = "1s", value_name = "TIME")]
    pub health_deadline: HumanDuration,

    /// How long shutdown waits for in-flight requests.
    #[arg(long, env = "NBD_SHUTDOWN_DEADLINE", default_value = "10s", value_name = "TIME")]
    pub shutdown_deadline: HumanDuration,
}

impl Tuning {
    /// The defaults, as if no flag and no variable were given.
    #[must_use]
    pub fn defaults() -> Self {
        Self::parse_from(["defaults"])
    }

    /// Size limit of the final pass of a resync. The limit leaves the log enough space for client
    /// writes during the pass.
    pub(crate) const fn pass_bytes_max(&self) -> u64 {
        self.log_bytes_max.bytes() / 16
    }

    /// The limit for backlogs. Entries reach a backlog only through the log's retention.
    pub(crate) const fn backlog_bytes(&self) -> u64 {
        if self.log_retention_bytes.bytes() == 0 { 0 } else { self.backlog_bytes_max.bytes() }
    }

    /// Returns the flags that pass these settings to another process. Omits default values.
    #[must_use]
    pub fn flags(&self) -> Vec<String> {
        let command = Self::command();
        let is_default = |name: &str, value: &str| {
            let flag = command.get_arguments().find(|flag| flag.get_long() == Some(name));
            flag.is_some_and(|flag| flag.get_default_values().iter().any(|d| d == value))
        };
        let settings = self.settings().into_iter();
        let settings = settings.filter(|(name, value)| !is_default(name, value));
        settings.map(|(name, value)| format!("--{name}={value}")).collect()
    }

    /// Returns the name and the command-line value of each flag.
    fn settings(&self) -> [(&'static str, String); 24] {
        [
            ("connections-max", self.connections_max.to_string()),
            ("request-bytes-max", self.request_bytes_max.to_string()),
            ("log-segment-bytes", self.log_segment_bytes.to_string()),
            ("log-bytes-max", self.log_bytes_max.to_string()),
            ("log-cache-bytes", self.log_cache_bytes.to_string()),
            ("checkpoint-log-bytes", self.checkpoint_log_bytes.to_string()),
            ("direct-write-bytes", self.direct_write_bytes.to_string()),
            ("space-reserve", reserve::flag_value(self.space_reserve, self.space_reserve_percent)),
            ("capacity", self.capacity.to_string()),
            ("snapshots-when-full", self.snapshots_when_full.to_string()),
            ("log-retention-bytes", self.log_retention_bytes.to_string()),
            ("backlog-bytes-max", self.backlog_bytes_max.to_string()),
            ("read-mode", self.read_mode.to_string()),
            ("local-reads", self.local_reads.to_string()),
            ("resync-bytes-per-second", self.resync_bytes_per_second.to_string()),
            ("flatten-bytes-per-second", self.flatten_bytes_per_second.to_string()),
            ("scrub-bytes-per-second", self.scrub_bytes_per_second.to_string()),
            ("scrub-interval", self.scrub_interval.to_string()),
            ("session-expiry", self.session_expiry.to_string()),
            ("writer-timeout", self.writer_timeout.to_string()),
            ("hide-volume-names", self.hide_volume_names.to_string()),
            ("history", self.history.to_string()),
            ("health-deadline", self.health_deadline.to_string()),
            ("shutdown-deadline", self.shutdown_deadline.to_string()),
        ]
    }
}

/// Values of `--read-mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ReadModeArg {
    /// Answer locally while the leader holds a lease.
    Lease,
    /// Use the lease only for single writers and readers of snapshots.
    Exclusive,
    /// Ask a majority for each read.
    Quorum,
}

impl From<ReadModeArg> for nbd_consensus::ReadMode {
    fn from(mode: ReadModeArg) -> Self {
        match mode {
            ReadModeArg::Lease | ReadModeArg::Exclusive => Self::Lease,
            ReadModeArg::Quorum => Self::Quorum,
        }
    }
}

impl fmt::Display for ReadModeArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lease => "lease",
            Self::Exclusive => "exclusive",
            Self::Quorum => "quorum",
        })
    }
}

/// Values of `--snapshots-when-full`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum SnapshotsWhenFull {
    /// Delete the oldest automatic snapshots, if that ends the shortage.
    Delete,
    /// Keep all snapshots, and refuse writes that need space.
    Keep,
}

impl fmt::Display for SnapshotsWhenFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Delete => "delete",
            Self::Keep => "keep",
        })
    }
}

/// Validated settings of one node.
#[derive(Debug, Clone)]
pub struct Config {
    /// The configuration at the start. Use it only for settings that a reload cannot change.
    pub(crate) cluster: ClusterConfig,
    pub(crate) live: LiveCluster,
    pub(crate) node: NodeName,
    /// The value of `--zone`.
    pub(crate) zone: Option<Zone>,
    /// The node has `--join`, and starts only if the cluster registers it.
    pub(crate) is_new: bool,
    /// Where others reach the node.
    pub(crate) addresses: NodeAddresses,
    pub(crate) listen: NodeAddresses,
    pub(crate) data_dir: PathBuf,
    pub(crate) shards: Vec<ShardId>,
    pub(crate) tuning: Tuning,
    pub(crate) trace: trace::Settings,
    pub(crate) tls: Option<Tls>,
    /// The highest format level that the service supports.
    pub(crate) level_max: FormatLevel,
    /// How long the node may be isolated before it exits. `None` disables the exit.
    pub(crate) isolation_exit: Option<Duration>,
    /// Whether the first scrub pass begins as soon as the node starts.
    pub(crate) scrubs_at_start: bool,
    /// Replaces the ID of the file system that holds the data directory.
    pub(crate) disk_id: Option<u64>,
    /// The node has passed the check of `--require-encrypted-disk`.
    pub(crate) requires_encrypted_disk: bool,
}

/// A setting that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidConfig {
    #[error("node {node} is not in the cluster: its nodes are {known}")]
    UnknownNode {
        node: NodeName,
        /// The names of all configured nodes.
        known: String,
    },
    #[error(
        "node {0} holds no shard: list it for a shard, or start the other nodes and run `nbdctl \
         cluster set --placement auto`"
    )]
    NoShards(NodeName),
    #[error(
        "the number of shards is {configured} in the configuration, but {mapped} in the cluster: \
         restore the list of shards, because their number cannot change"
    )]
    ShardCount { configured: usize, mapped: usize },
    #[error("--node is missing: give the name of this node")]
    NoName,
    #[error("give --node, because the host name {0}")]
    HostName(InvalidName),
    #[error(
        "--advertise is {0:?}: give a host name or an IP address of this machine, without a port"
    )]
    Advertise(String),
    #[error("cannot find this machine's address, because no node answers: give --advertise")]
    NoAddress,
    #[error("--nbd-port, --grpc-port and --http-port must be different, and from 1 to 65535")]
    Ports,
    #[error(transparent)]
    Trace(#[from] InvalidTrace),
    #[error("{name} is {value}: must be {allowed}")]
    OutOfRange {
        /// The name of the flag.
        name: &'static str,
        value: ByteSize,
        allowed: &'static str,
    },
    #[error("{name} is {value}: must be {allowed}")]
    TimeOutOfRange {
        /// The name of the flag.
        name: &'static str,
        value: HumanDuration,
        allowed: &'static str,
    },
    /// The store does not support the default volume size.
    #[error(transparent)]
    DefaultSize(#[from] InvalidDefaultSize),
}

impl Config {
    /// Checks the settings against each other.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn new(
        cluster: ClusterConfig,
        node: NodeName,
        data_dir: PathBuf,
        tuning: Tuning,
    ) -> Result<Self, InvalidConfig> {
        let Some(known) = cluster.node(&node) else {
            let names: Vec<_> = cluster.nodes().iter().map(|n| n.name.to_string()).collect();
            return Err(InvalidConfig::UnknownNode { node, known: names.join(", ") });
        };
        let (addresses, listen) = (known.addresses.clone(), known.listen.clone());
        let shards: Vec<_> = cluster.shards_of(&node).collect();
        check_default_size(cluster.volumes())?;
        check_sizes(&tuning)?;
        for (name, value) in [
            ("--session-expiry", tuning.session_expiry),
            ("--writer-timeout", tuning.writer_timeout),
        ] {
            if value.get() < Duration::from_secs(1) {
                return Err(InvalidConfig::TimeOutOfRange { name, value, allowed: "at least 1s" });
            }
        }
        Ok(Self {
            live: LiveCluster::fixed(cluster.clone()),
            cluster,
            node,
            zone: None,
            is_new: false,
            addresses,
            listen,
            data_dir,
            shards,
            tuning,
            trace: trace::Settings::from_env(),
            tls: None,
            level_max: nbd_service::format_level_max(),
            isolation_exit: None,
            scrubs_at_start: false,
            disk_id: None,
            requires_encrypted_disk: false,
        })
    }

    /// Secures the node's connections to and from node ports. Each call starts a new list of plain
    /// connections, so the running node calls it once.
    pub(crate) fn security(&self) -> Security {
        Security::new(self.tls.clone(), self.cluster.name(), OwnRole::Node(self.node.clone()))
    }

    /// The cluster as configured, for calls before the store is open.
    pub(crate) fn expected_cluster(&self) -> KnownCluster {
        KnownCluster::new(self.cluster.name().clone(), self.cluster.pinned_id(), self.security())
    }

    pub(crate) fn flags(&self) -> NodeFlags {
        NodeFlags { has_joined: self.cluster.has_joined(), zone: self.zone.clone() }
    }

    /// Takes the node's shards from the configuration in effect. Only the planner can give a node
    /// its first shard later.
    pub(crate) fn settle_shards(&mut self) -> Result<(), InvalidConfig> {
        let configured = self.cluster.shard_count().get() as usize;
        let mapped = self.live.map().map_or(configured, |map| map.roots());
        if self.live.follows_map() && configured != mapped {
            // The node would create volumes in shards where no other process looks for them.
            return Err(InvalidConfig::ShardCount { configured, mapped });
        }
        self.shards = self.live.current().shards_of(&self.node).collect();
        if self.shards.is_empty() && !self.live.follows_map() {
            return Err(InvalidConfig::NoShards(self.node.clone()));
        }
        Ok(())
    }

    /// Sets `--zone`.
    #[must_use]
    pub fn with_zone(self, zone: Option<Zone>) -> Self {
        Self { zone, ..self }
    }

    /// Replaces the TLS directory. `None` turns TLS off.
    #[must_use]
    pub fn with_tls(self, tls: Option<Tls>) -> Self {
        Self { tls, ..self }
    }

    /// Validates the tracing variables for `--check-config`. Invalid values do not prevent a start.
    ///
    /// # Errors
    /// Returns the first invalid variable.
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

    /// Lets the first scrub pass begin when the node starts. Only for simulations, which end before
    /// the usual delay has passed.
    #[doc(hidden)]
    #[must_use]
    pub fn with_scrub_at_start(self, scrubs_at_start: bool) -> Self {
        Self { scrubs_at_start, ..self }
    }

    /// Sets the number by which replicas notice that they share a file system. Only for
    /// simulations, whose disks are in memory.
    #[doc(hidden)]
    #[must_use]
    pub fn with_disk_id(self, disk_id: u64) -> Self {
        Self { disk_id: Some(disk_id), ..self }
    }

    /// Makes the node exit after being isolated for `after`. Zero disables the exit.
    ///
    /// # Errors
    /// Fails if `after` is so short that an election or a restart would count as isolation.
    pub fn with_isolation_exit(mut self, after: HumanDuration) -> Result<Self, InvalidConfig> {
        if !after.get().is_zero() && after.get() < ISOLATION_EXIT_MIN {
            let (name, allowed) = ("--isolation-exit", "0s, or at least 5s");
            return Err(InvalidConfig::TimeOutOfRange { name, value: after, allowed });
        }
        self.isolation_exit = (!after.get().is_zero()).then_some(after.get());
        Ok(self)
    }

    pub(crate) fn hosting_settings(&self) -> HostingSettings {
        HostingSettings {
            shard_count: self.cluster.shard_count(),
            live: self.live.clone(),
            shares_lease: self.tuning.read_mode != ReadModeArg::Exclusive,
            local_reads: self.tuning.local_reads,
            flatten_bytes_per_second: self.tuning.flatten_bytes_per_second.bytes(),
            session_expiry: self.tuning.session_expiry.get(),
            writer_timeout: self.tuning.writer_timeout.get(),
        }
    }
}

/// Minimum of `--isolation-exit`. Longer than an election, and longer than a leader needs to notice
/// a restarted node.
const ISOLATION_EXIT_MIN: Duration = Duration::from_secs(5);

fn check_sizes(tuning: &Tuning) -> Result<(), InvalidConfig> {
    const MIB: u64 = 1 << 20;
    let in_range = |name, value: ByteSize, low: u64, high: u64, allowed| {
        if (low..=high).contains(&value.bytes()) {
            Ok(())
        } else {
            Err(InvalidConfig::OutOfRange { name, value, allowed })
        }
    };
    let requests = tuning.request_bytes_max;
    in_range("--request-bytes-max", requests, 64 * MIB, 4096 * MIB - 1, "64MiB to below 4GiB")?;
    let segment = tuning.log_segment_bytes;
    in_range("--log-segment-bytes", segment, 4 * MIB, 1024 * MIB, "4MiB to 1GiB")?;
    if !segment.bytes().is_multiple_of(4096) {
        let allowed = "a multiple of 4KiB";
        let name = "--log-segment-bytes";
        return Err(InvalidConfig::OutOfRange { name, value: segment, allowed });
    }
    let log = tuning.log_bytes_max;
    in_range("--log-bytes-max", log, 4 * segment.bytes(), 1 << 40, "4 segments to 1TiB")?;
    let cache = tuning.log_cache_bytes;
    in_range("--log-cache-bytes", cache, MIB, 1 << 40, "1MiB to 1TiB")?;
    let checkpoint = tuning.checkpoint_log_bytes;
    let half = log.bytes() / 2;
    in_range("--checkpoint-log-bytes", checkpoint, MIB, half, "1MiB to half of --log-bytes-max")?;
    in_range("--direct-write-bytes", tuning.direct_write_bytes, 0, 4 * MIB, "0 to 4MiB")?;
    if tuning.capacity.bytes() > 0 {
        in_range("--capacity", tuning.capacity, MIB, u64::MAX, "0, or at least 1MiB")?;
    }
    let flatten = tuning.flatten_bytes_per_second;
    in_range("--flatten-bytes-per-second", flatten, MIB, u64::MAX, "at least 1MiB")?;
    let resync = ByteSize::new(CopyRate::from(tuning.resync_bytes_per_second).at_start());
    in_range("--resync-bytes-per-second", resync, MIB, u64::MAX, "0, or at least 1MiB")
}

/// Prints the effective settings: the cluster as a `cluster.toml`, then the settings of this node.
impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { live, node, listen, data_dir, shards, isolation_exit, .. } = self;
        let shards: Vec<_> = shards.iter().map(ToString::to_string).collect();
        writeln!(f, "# cluster\n{}", live.current().to_toml().trim_end())?;
        writeln!(f, "\n# node {node}")?;
        writeln!(f, "data directory       {}", data_dir.display())?;
        if self.requires_encrypted_disk {
            writeln!(f, "encrypted disk       required")?;
        }
        writeln!(f, "shards               {}", shards.join(", "))?;
        if let Some(zone) = &self.zone {
            writeln!(f, "zone                 {zone}")?;
        }
        writeln!(f, "NBD                  {}", listen.nbd)?;
        writeln!(f, "gRPC                 {}", listen.grpc)?;
        writeln!(f, "HTTP                 {}", listen.http)?;
        let after = HumanDuration::new(isolation_exit.unwrap_or_default());
        writeln!(f, "tls                  {}", tls::describe(self.tls.as_ref()))?;
        writeln!(f, "traces               {}", self.trace)?;
        writeln!(f, "isolation-exit       {after}")?;
        write!(f, "{}", self.tuning)
    }
}

impl fmt::Display for Tuning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut settings = self.settings().into_iter();
        settings.try_for_each(|(name, value)| writeln!(f, "{name:<20} {value}"))
    }
}

/// Duration of one Raft tick. The election timeout is 12 ticks, and the heartbeat interval is 2.
pub(crate) const RAFT_TICK: Duration = Duration::from_millis(25);

#[cfg(test)]
mod tests {
    use std::path::Path;

    use nbd_model::{ClusterMap, Placement};
    use nbd_replica_core::sessions::hosted::SilentWriters;
    use nbd_service::VolumePolicy;

    use super::*;

    fn config(toml: &str, node: &str, tuning: Tuning) -> Result<Config, InvalidConfig> {
        let cluster = ClusterConfig::from_toml(toml, Path::new("cluster.toml")).unwrap();
        Config::new(cluster, node.parse().unwrap(), "data".into(), tuning)
    }

    const ONE: &str = r#"
        name = "demo"
        [[nodes]]
        name = "a"
        nbd = "127.0.0.1:1"
        grpc = "127.0.0.1:2"
        http = "127.0.0.1:3"
        [[nodes]]
        name = "b"
        nbd = "127.0.0.1:4"
        grpc = "127.0.0.1:5"
        http = "127.0.0.1:6"
        [[shards]]
        replicas = ["a"]
    "#;

    #[test]
    fn a_node_serves_the_shards_it_is_listed_for() {
        let config = config(ONE, "a", Tuning::defaults()).unwrap();
        assert_eq!(config.shards, [ShardId(0)]);
        assert_eq!(config.cluster.volumes(), VolumePolicy::default());
    }

    #[test]
    fn unknown_nodes_and_nodes_without_shards_are_rejected() {
        let error = config(ONE, "c", Tuning::defaults()).unwrap_err();
        assert_eq!(error.to_string(), "node c is not in the cluster: its nodes are a, b");
        let error = config(ONE, "b", Tuning::defaults()).unwrap().settle_shards().unwrap_err();
        assert!(error.to_string().starts_with("node b holds no shard: "), "{error}");
    }

    #[test]
    fn the_file_must_have_as_many_shards_as_a_followed_map() {
        let settle = |placement, count: u32| {
            let mut config = config(ONE, "a", Tuning::defaults()).unwrap();
            let shards = (0..count).map(|shard| (ShardId(shard), Vec::new())).collect();
            config.live.offer(ClusterMap { placement, shards, ..ClusterMap::default() }.into());
            config.settle_shards()
        };
        assert_eq!(settle(Placement::Auto, 1), Ok(()));
        assert_eq!(settle(Placement::Manual, 2), Ok(()));
        assert!(settle(Placement::Auto, 2).unwrap_err().to_string().contains("number of shards"));
    }

    #[test]
    fn isolation_exit_is_optional_and_has_a_minimum() {
        let after = |time: &str| {
            let config = config(ONE, "a", Tuning::defaults()).unwrap();
            config.with_isolation_exit(time.parse().unwrap())
        };
        let config = config(ONE, "a", Tuning::defaults()).unwrap();
        assert_eq!(config.isolation_exit, None);
        assert_eq!(after("0s").unwrap().isolation_exit, None);
        let config = after("1m").unwrap();
        assert_eq!(config.isolation_exit, Some(Duration::from_secs(60)));
        assert!(config.to_string().contains("isolation-exit       1m\n"), "{config}");
        let error = after("4s").unwrap_err().to_string();
        assert_eq!(error, "--isolation-exit is 4s: must be 0s, or at least 5s");
    }

    #[test]
    fn settings_round_trip_through_flags() {
        let defaults = Tuning::defaults();
        assert_eq!(defaults.flags(), [""; 0]);
        let flags = ["--log-bytes-max=512MiB", "--read-mode=quorum", "--scrub-interval=90m"];
        let tuning = Tuning::parse_from(["x"].iter().chain(&flags));
        assert_eq!(tuning.flags(), flags);
        // `settings` must list every flag.
        let command = Tuning::command();
        let known: Vec<_> = command.get_arguments().filter_map(|flag| flag.get_long()).collect();
        assert_eq!(known, defaults.settings().map(|(name, _)| name));
    }

    #[test]
    fn out_of_range_settings_are_rejected() {
        let mut tuning = Tuning::defaults();
        tuning.log_bytes_max = ByteSize::new(128 << 20);
        let error = config(ONE, "a", tuning).unwrap_err();
        assert!(error.to_string().starts_with("--log-bytes-max is 128MiB"), "{error}");
        let mut tuning = Tuning::defaults();
        tuning.log_segment_bytes = ByteSize::new((4 << 20) + 512);
        assert!(config(ONE, "a", tuning).is_err());
        let mut tuning = Tuning::defaults();
        tuning.session_expiry = "500ms".parse().unwrap();
        let error = config(ONE, "a", tuning).unwrap_err();
        assert_eq!(error.to_string(), "--session-expiry is 500ms: must be at least 1s");
    }

    #[test]
    fn the_default_frees_the_volume_of_a_lost_machine_within_75_s() {
        const SECOND: Duration = Duration::from_secs(1);
        let timeout = Tuning::defaults().writer_timeout.get();
        // How long reports continue after a cut, and how long a device stays with a dead server.
        let (direct, behind_proxy, device_notices) = (10 * SECOND, 22 * SECOND, 20 * SECOND);
        let (after_report, after_election) = (timeout + SECOND, timeout + 2 * SECOND);
        assert!(behind_proxy + after_report < 75 * SECOND);
        assert!(direct + after_report + after_election < 75 * SECOND, "with a leader change");
        let held_min = timeout.saturating_sub(SilentWriters::new(timeout).report_interval());
        assert!(held_min > device_notices + 5 * SECOND, "a healthy device must return in time");
    }
}
