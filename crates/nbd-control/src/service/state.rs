//! The state of the process, and the time that a request may take.

use std::sync::Arc;
use std::time::Duration;

use nbd_ca::Authority;
use nbd_health::cluster::Cluster;
use nbd_health::overview::volume_health::RecentHealth;
use nbd_rpc::{OwnRole, Security};
use nbd_service::Shutdown;
use nbd_tls::Tls;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::access::AccessState;
use super::peers::Peers;
use super::records::Records;
use super::removal::Removal;
use super::sealing::Sealer;
use crate::config::{Config, HostName};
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

    pub(crate) access: AccessState,

    pub(crate) records: Records,
    pub(crate) peers: Peers,
    pub(crate) removal: Removal,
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
}

impl Api {
    /// Restores the saved map, if there is one.
    pub(crate) fn new(
        config: &Config,
        tokens: Option<Tokens>,
        sealer: Sealer,
        peers: Peers,
        shutdown: Shutdown,
    ) -> Self {
        let mut records = Records::default();
        if let Some(saved) = &config.saved_map {
            let found = saved.load(Some(config.cluster.name()), config.cluster.pinned_id());
            records = Records::new(found.map(|found| found.map));
            saved.restore(&config.live);
        }
        let security = Security::new(config.tls.clone(), config.cluster.name(), OwnRole::Control);
        Self {
            cluster: Cluster::new(config.live.clone(), security, config.deadline),
            health: RecentHealth::default(),
            tokens,
            tls: config.tls.clone(),
            ca: config.ca.clone(),
            sealer,
            access: AccessState::default(),
            records,
            peers,
            removal: Removal::load(config.tls.clone(), config.state_dir.as_deref()),
            streams: Arc::new(Semaphore::new(STREAMS_MAX)),
            allowed_hosts: config.allowed_hosts.clone(),
            jaeger_ui: config.jaeger_ui.clone(),
            grafana_ui: config.grafana_ui.clone(),
            has_generated_config: config.is_generated,
            records_events: config.records_events,
            shutdown,
        }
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
