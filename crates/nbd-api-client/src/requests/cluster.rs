//! The cluster as a whole, its events and its long-running operations.

use nbd_api::restart::{RestartMachine, RestartOrdered, RestartStatus};
use nbd_api::{
    Activity, Balancer, Capacity, Cluster, ClusterActivity, ClusterAddresses, ClusterHealth,
    ClusterSettings, Events, Operation, Plan, Timestamp, TlsStatus, UpdateCluster, Upgrade,
};

use super::List;
use crate::{Request, Url};

/// Selects events. The default selects all.
#[derive(Debug, Clone, Copy, Default)]
pub struct EventFilter<'a> {
    pub kinds: &'a [String],
    pub volume: Option<&'a str>,
    pub node: Option<&'a str>,
    pub since: Option<Timestamp>,
}

pub fn cluster() -> Request<Cluster> {
    Request::get(Url::new("/cluster"))
}

pub fn update_cluster(body: &UpdateCluster) -> Request<ClusterSettings> {
    Request::patch(Url::new("/cluster"), body)
}

pub fn addresses() -> Request<ClusterAddresses> {
    Request::get(Url::new("/cluster/addresses"))
}

pub fn health() -> Request<ClusterHealth> {
    Request::get(Url::new("/cluster/health"))
}

pub fn capacity() -> Request<Capacity> {
    Request::get(Url::new("/cluster/capacity"))
}

pub fn plan() -> Request<Plan> {
    Request::get(Url::new("/cluster/plan"))
}

pub fn tls_status() -> Request<TlsStatus> {
    Request::get(Url::new("/cluster/tls"))
}

pub fn format_levels() -> Request<Upgrade> {
    Request::get(Url::new("/cluster/upgrade"))
}

pub fn raise_format_level() -> Request<Upgrade> {
    Request::post_empty(Url::new("/cluster/upgrade"))
}

pub fn restart_status() -> Request<RestartStatus> {
    Request::get(Url::new("/cluster/restart"))
}

pub fn restart_machine(body: &RestartMachine) -> Request<RestartOrdered> {
    Request::post(Url::new("/cluster/restart"), body)
}

pub fn cluster_activity() -> Request<ClusterActivity> {
    Request::get(Url::new("/cluster/activity"))
}

pub fn shard_activity() -> List<Activity> {
    Request::get(Url::new("/activity"))
}

pub fn balancers() -> List<Balancer> {
    Request::get(Url::new("/balancers"))
}

pub fn events(filter: EventFilter<'_>, limit: u64, cursor: Option<&str>) -> Request<Events> {
    let EventFilter { kinds, volume, node, since } = filter;
    let url = kinds.iter().fold(Url::new("/events"), |url, kind| url.with("kind", kind));
    let url = url.with_some("volume", volume).with_some("node", node).with_some("since", since);
    Request::get(url.with("limit", limit).with_some("cursor", cursor))
}

pub fn operations() -> List<Operation> {
    Request::get(Url::new("/operations"))
}

/// Also lists backups and restores. A control API of a release without them refuses this.
pub fn operations_with_backups() -> List<Operation> {
    Request::get(Url::new("/operations").with("backups", true))
}

pub fn operation(id: &str) -> Request<Operation> {
    Request::get(Url::new("/operations").then(id))
}

pub fn cancel_operation(id: &str) -> Request<Operation> {
    Request::delete(Url::new("/operations").then(id))
}

/// The stream for [`Client::events`](crate::Client::events).
pub fn operation_events(id: &str) -> Url {
    Url::new("/operations").then(id).then("events")
}
