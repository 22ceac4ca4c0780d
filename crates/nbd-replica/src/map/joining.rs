//! Configures a node from `--join`, without a `cluster.toml`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use nbd_log::io::Disk;
use nbd_map::{Found, Join, JoinError};
use nbd_model::NodeName;
use nbd_replica_core::group::peers::Addresses;
use nbd_rpc::{OwnRole, v1};
use nbd_service::tasks::BoxFuture;
use nbd_service::tls::Tls;
use nbd_service::{ClusterConfig, HostPort, LiveCluster, NodeAddresses, NodeConfig};

use super::leader_call::call_leader;
use super::machine::fallback_host;
use super::registration::{insist, register, request};
use super::start::Stored;
use crate::members::formation::NodeIdentity;
use crate::other_shards::ShardCaller;
use crate::{Config, InvalidConfig, StartError, Tuning};

/// How a node joins a cluster.
#[derive(Debug, Clone)]
pub struct JoinSettings {
    pub join: Join,
    /// The default is the name in the data directory, or else the host name.
    pub node: Option<NodeName>,
    /// The host at which others reach the node. The default is its end of a connection to `join`.
    pub advertise: Option<String>,
    /// For NBD, gRPC and HTTP.
    pub ports: [u16; 3],
}

impl Config {
    /// The settings of a node that joins a cluster, or has joined it before. Writes no file, and
    /// changes nothing in the cluster. `disk` replaces `data_dir` in simulations.
    ///
    /// # Errors
    /// A setting is invalid. Or the node is new, and the cluster refuses it or does not answer.
    #[must_use]
    pub fn joining(
        settings: JoinSettings,
        disk: Option<Arc<dyn Disk>>,
        data_dir: PathBuf,
        tuning: Tuning,
        tls: Option<Tls>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let JoinSettings { join, node, advertise, ports } = settings;
            if ports.contains(&0) || (0..3).any(|at| ports[..at].contains(&ports[at])) {
                return Err(InvalidConfig::Ports.into());
            }
            let advertised = advertise.map(|host| addresses_at(&host, ports)).transpose()?;
            let stored = Stored::read(disk, &data_dir).await?;
            let node = node.or_else(|| stored.identity.as_ref().map(|it| it.node.clone()));
            let node = node.map_or_else(host_name, Ok)?;
            let Found { config, map } = find(&join, &stored, &node, tls.clone()).await?;
            let addresses = match advertised {
                Some(addresses) => addresses,
                None => {
                    let host = match (join.own_address().await, config.node(&node)) {
                        (Some(own), _) => own.to_string(),
                        (None, Some(me)) => {
                            fallback_host(&me.addresses.grpc, &join.addresses).await
                        }
                        (None, None) => return Err(InvalidConfig::NoAddress.into()),
                    };
                    addresses_at(&host, ports)?
                }
            };
            let directory = stored.identity.as_ref().map_or(0, |identity| identity.directory);
            let is_new = stored.map.is_none()
                && map.nodes.get(&node).is_none_or(|known| known.directory != directory);
            let cluster = config.with_node(NodeConfig::new(node.clone(), addresses));
            let live = LiveCluster::of_joining_node(cluster.clone(), map);
            live.set_seeds(join.addresses);
            let config = Self { live, is_new, tls, ..Self::new(cluster, node, data_dir, tuning)? };
            if is_new {
                check(&config, directory).await?;
            }
            Ok(config)
        })
    }
}

/// Gets the map from the cluster. A node that has joined before needs no answer.
async fn find(
    join: &Join,
    stored: &Stored,
    node: &NodeName,
    tls: Option<Tls>,
) -> Result<Found, JoinError> {
    let name = join.name.clone().or_else(|| Some(stored.identity.as_ref()?.cluster.clone()));
    let id = join.id.or(stored.assigned_id).or_else(|| stored.map.as_ref()?.cluster);
    let (join, role) = (Join { name, id, ..join.clone() }, OwnRole::Node(node.clone()));
    // A restored copy has the map of its original at first.
    let own = stored.map.clone().filter(|map| map.cluster == id).and_then(|map| {
        Some(Found { config: ClusterConfig::from_map(join.name.clone()?, &map)?, map })
    });
    join.find_or(own, tls, role).await
}

/// Asks whether the node may register, before its directory is bound to a name and a cluster.
async fn check(config: &Config, directory: u128) -> Result<(), StartError> {
    let identity = NodeIdentity {
        cluster: config.expected_cluster(),
        node: config.node.clone(),
        directory,
        addresses: config.addresses.to_text(),
        level_max: config.level_max,
    };
    let request = v1::RegisterRequest { check_only: true, ..request(&identity, &config.flags()) };
    let caller = ShardCaller::new(identity.cluster, Addresses::new(config.live.clone()));
    insist(|| call_leader(&caller, None, |channel, to| register(channel, to, request.clone())))
        .await?;
    Ok(())
}

fn addresses_at(host: &str, ports: [u16; 3]) -> Result<NodeAddresses, InvalidConfig> {
    let [nbd, grpc, http] = ports.map(|port| {
        let address: Option<HostPort> = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(ip) if ip.is_unspecified() => None,
            Ok(ip) => SocketAddr::new(ip, port).to_string().parse().ok(),
            Err(_) => format!("{host}:{port}").parse().ok(),
        };
        address.ok_or_else(|| InvalidConfig::Advertise(host.to_owned()))
    });
    Ok(NodeAddresses { nbd: nbd?, grpc: grpc?, http: http? })
}

fn host_name() -> Result<NodeName, InvalidConfig> {
    rustix::system::uname().nodename().to_string_lossy().parse().map_err(InvalidConfig::HostName)
}
