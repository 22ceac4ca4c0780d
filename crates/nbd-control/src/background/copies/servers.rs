//! Finds the NBD servers through which this process reaches all volumes.

use nbd_api::ClusterAddresses;
use nbd_ca::Role;
use nbd_copy::{NbdServers, Preference};
use nbd_health::cluster::map::MAP_SHARD;
use nbd_health::overview::Overview;
use nbd_service::{ClusterConfig, HostPort};
use nbd_tls::{Mode, Tls};

use crate::background::Background;
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;

/// The servers, and the certificates if they speak TLS. A copy uses the nearest server of `--nbd`,
/// or else the nearest load balancer. Nodes come last, because a shard can move away from them.
pub(super) async fn find(api: &Background) -> Result<(NbdServers, Option<Tls>), ErrorResponse> {
    let ClusterAddresses { nbd, requires_tls, .. } = balancers(api).await;
    let tls = api.tls.clone().filter(|tls| {
        // With `nodes = "off"`, this process may be the only one that has a certificate.
        let policy = tls.policy();
        requires_tls || (policy.clients != Mode::Off && policy.nodes != Mode::Off)
    });
    let mut addresses = api.copies.nbd_servers.clone();
    if tls.is_some() || !requires_tls {
        addresses.extend(nbd.iter().filter_map(|address| address.parse::<HostPort>().ok()));
    }
    let preferred = if api.copies.nbd_servers.is_empty() {
        addresses.len()
    } else {
        api.copies.nbd_servers.len()
    };
    addresses.extend(nodes_with_all_shards(&api.cluster.config()));
    let advice = if requires_tls && tls.is_none() {
        "the load balancers require TLS: start the control API with --tls"
    } else {
        "no load balancer runs: start one, or name it with --nbd of the control API"
    };
    let servers = NbdServers::new(addresses).ok_or_else(|| ErrorResponse::unavailable(advice))?;
    let preference =
        Preference::from_env().map_err(|it| ErrorResponse::unavailable(it.to_string()))?;
    let servers = servers.with_fallbacks_from(preferred).chosen_by(preference);
    Ok((servers.verified_by(tls.clone()), tls))
}

async fn balancers(api: &Api) -> ClusterAddresses {
    match api.access_record().filter(|record| !record.has_unlisted(Role::Balancer)) {
        Some(record) => {
            ClusterAddresses { nbd: record.addresses().nbd, requires_tls: true, ..<_>::default() }
        }
        None => {
            let overview = Overview::of(&api.cluster, [MAP_SHARD], api.list_deadline()).await;
            overview.client_addresses(None)
        }
    }
}

/// A node serves only the volumes of its own shards.
fn nodes_with_all_shards(config: &ClusterConfig) -> Vec<HostPort> {
    let shards = config.shard_map();
    let nodes = config.nodes().iter();
    let complete =
        nodes.filter(|node| shards.shards().all(|(_, hosts)| hosts.contains(&node.name)));
    complete.map(|node| node.addresses.nbd.clone()).collect()
}
