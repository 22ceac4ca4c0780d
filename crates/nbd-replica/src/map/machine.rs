//! What a node with `--join` learns from the network of its machine.

use std::net::IpAddr;
use std::time::Duration;

use nbd_model::Zone;
use nbd_model::cluster_map::is_loopback;
use nbd_net::own_address;
use nbd_service::HostPort;
use nbd_service::tasks::TaskSet;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::Config;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// An address must be missing twice at this interval, because a restart of the network is brief.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// For a new node, the zone of another node on this machine. Their addresses can differ in form,
/// such as a name and a number. Nodes on loopback are a trial, and count as separate machines.
pub(crate) async fn shared_zone(config: &Config) -> Option<Zone> {
    let map = config.live.map().filter(|map| !map.nodes.contains_key(&config.node))?;
    let mut lookups = TaskSet::new();
    for (name, node) in map.nodes.clone() {
        if !is_loopback(&node.addresses.grpc) && !is_loopback(&config.addresses.grpc.to_string()) {
            lookups.spawn(async move {
                let is_here =
                    resolve(&node.addresses.grpc).await.into_iter().any(own_address::is_own);
                is_here.then_some((name, node.zone))
            });
        }
    }
    let (other, zone) = lookups.join_all().await.into_iter().flatten().min()?;
    info!(%other, %zone, "taking the zone of another node on this machine");
    Some(zone)
}

/// The host for a node that reaches none of its `contacts`: the one from `before`, unless the
/// machine has lost that address.
pub(super) async fn fallback_host(before: &HostPort, contacts: &[HostPort]) -> String {
    for contact in contacts.iter().filter(|_| ip_of(before).is_some_and(own_address::is_gone)) {
        if let Some(own) =
            resolve(&contact.to_string()).await.into_iter().find_map(own_address::towards)
        {
            return own_address::lasting(own).to_string();
        }
    }
    before.host().to_owned()
}

/// Returns once the machine has lost the address that the node has `chosen` itself.
pub(crate) async fn lost_address(chosen: Option<HostPort>) -> IpAddr {
    let Some(address) = chosen.as_ref().and_then(ip_of) else {
        return std::future::pending().await;
    };
    let mut misses = 0;
    while misses < 2 {
        sleep(CHECK_INTERVAL).await;
        misses = if own_address::is_gone(address) { misses + 1 } else { 0 };
    }
    address
}

fn ip_of(address: &HostPort) -> Option<IpAddr> {
    address.host().trim_matches(['[', ']']).parse().ok()
}

async fn resolve(address: &str) -> Vec<IpAddr> {
    let found = timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(address)).await;
    found.into_iter().flatten().flatten().map(|it| it.ip()).collect()
}
