//! The state of the process, and the time that a request may take.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nbd_ca::Authority;
use nbd_health::cluster::Cluster;
use nbd_health::overview::volume_health::RecentHealth;
use nbd_service::{HostPort, Shutdown};
use nbd_tls::Tls;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::access::AccessState;
use super::peers::Peers;
use super::records::Records;
use super::sealing::Sealer;
use crate::background::{copies, jobs, notifications, repositories};
use crate::config::HostName;
use crate::limits::{LIST_DEADLINE, STREAMS_MAX};
use crate::tokens::Tokens;

/// State shared by all requests.
#[derive(Debug)]
pub(crate) struct Api {
    pub(crate) cluster: Cluster,
    pub(crate) health: RecentHealth,
    /// `None` without a token file.
    pub(crate) tokens: Option<Tokens>,
    /// Its policy decides whether callers need a certificate when there is no token file.
    pub(crate) tls: Option<Tls>,
    /// Renews the certificates of processes.
    pub(crate) ca: Option<Authority>,
    pub(crate) sealer: Sealer,
    /// The load balancers that backups and restores try first.
    pub(crate) nbd_servers: Vec<HostPort>,
    pub(crate) access: AccessState,
    pub(crate) state_dir: Option<PathBuf>,
    pub(crate) records: Records,
    pub(crate) peers: Peers,
    pub(crate) copies: nbd_service::workers::Threads,
    pub(crate) repositories: repositories::State,
    pub(crate) jobs: jobs::State,
    pub(crate) notifications: notifications::State,
    /// One permit for each allowed event stream.
    pub(crate) streams: Arc<Semaphore>,
    /// Host names that clients may use when authentication is disabled.
    pub(crate) allowed_hosts: Vec<HostName>,
    /// Base URL of the Jaeger UI.
    pub(crate) jaeger_ui: Option<String>,
    /// The address to which the console links for history.
    pub(crate) grafana_ui: Option<String>,
    /// Whether `nbdctl up` writes the cluster file.
    pub(crate) has_generated_config: bool,
    pub(crate) records_events: bool,
    /// Closes the event streams and waits for in-flight changes.
    pub(crate) shutdown: Shutdown,
    /// The runtime of the requests. Copies run on another one.
    pub(crate) runtime: Handle,
}

impl Api {
    pub(crate) fn new(
        cluster: Cluster,
        tokens: Option<Tokens>,
        allowed_hosts: Vec<HostName>,
        jaeger_ui: Option<String>,
        shutdown: Shutdown,
    ) -> Self {
        let streams = Arc::new(Semaphore::new(STREAMS_MAX));
        Self {
            cluster,
            health: RecentHealth::default(),
            tokens,
            tls: None,
            ca: None,
            sealer: Sealer::default(),
            nbd_servers: Vec::new(),
            access: AccessState::default(),
            state_dir: None,
            records: Records::default(),
            peers: Peers::new(String::new()),
            copies: copies::threads(),
            repositories: repositories::State::default(),
            jobs: jobs::State::default(),
            notifications: notifications::State::default(),
            streams,
            allowed_hosts,
            jaeger_ui,
            grafana_ui: None,
            has_generated_config: false,
            records_events: true,
            shutdown,
            runtime: Handle::current(),
        }
    }

    pub(crate) fn with_tls(self, tls: Option<Tls>, ca: Option<Authority>) -> Self {
        Self { tls, ca, ..self }
    }

    pub(crate) fn with_grafana(self, grafana_ui: Option<String>) -> Self {
        Self { grafana_ui, ..self }
    }

    pub(crate) fn with_generated_config(self, has_generated_config: bool) -> Self {
        Self { has_generated_config, ..self }
    }

    pub(crate) fn with_events(self, records_events: bool) -> Self {
        Self { records_events, ..self }
    }

    /// The deadline for a request that starts now.
    pub(crate) fn deadline(&self) -> Deadline {
        Deadline(Instant::now() + self.cluster.deadline())
    }

    /// The timeout per shard in a request that covers several shards.
    pub(crate) fn list_deadline(&self) -> Duration {
        self.cluster.deadline().min(LIST_DEADLINE)
    }
}

/// The deadline of a request, shared by all its gRPC calls.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline(pub(crate) Instant);

impl Deadline {
    pub(crate) fn left(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }
}

/// The current time in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0)
}
