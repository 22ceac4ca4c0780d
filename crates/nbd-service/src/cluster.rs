//! The cluster's nodes, addresses and shards, from `cluster.toml` or the environment.
//!
//! All processes of a cluster share this bootstrap configuration. Per-node settings, such as the
//! data directory, are not part of it. Loading validates everything. Each error names the file, the
//! field, the value and the allowed values.
//!
//! ```toml
//! name = "demo"
//! [[nodes]]
//! name = "nbd-1-1"
//! nbd = "127.0.0.1:11001"
//! grpc = "127.0.0.1:11002"
//! http = "127.0.0.1:11003"
//! [[shards]]
//! replicas = ["nbd-1-1"]
//! preferred_leaders = ["nbd-1-1"]
//! [volumes]
//! auto_create = true
//! default_size = "1GiB"
//! ```
//!
//! Where nodes are addressed by host name (compose, Kubernetes), environment variables can replace
//! the file:
//!
//! | variable | meaning | default |
//! | --- | --- | --- |
//! | `NBD_SHARDS` | JSON: for each shard the host names of its replicas, which are the node names | required |
//! | `NBD_CLUSTER` | the cluster's name | `cinderblock` |
//! | `NBD_CLUSTER_ID` | the cluster's ID, as the key `cluster_id` in the file | any ID |
//! | `NBD_AUTO_CREATE` | `true` or `false` | `true` |
//! | `NBD_DEFAULT_SIZE` | size of a volume created by attaching to it | `1GiB` |
//!
//! Ports are then 10809 (NBD), 7400 (gRPC) and 8080 (HTTP), and a node listens on every interface.

mod address;
mod change;
mod error;
mod live;
mod overlay;
mod raw;
mod reload;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::num::NonZeroU32;
use std::path::Path;

use nbd_model::{ClusterId, ClusterName, NodeName, ReplicaId, ShardId, ShardMap};

pub use self::address::{HostPort, InvalidAddress};
pub use self::change::RunningNode;
pub use self::error::{ConfigError, ConfigSource, InvalidValue};
pub use self::live::{IdSource, LiveCluster};
use self::overlay::Origin;
pub use self::raw::CLUSTER_DEFAULT;
pub use self::reload::Reloader;
use crate::exit::Failure;
use crate::units::ByteSize;

/// NBD's registered port.
pub const NBD_PORT: u16 = 10809;
/// Port of Raft and internal gRPC.
pub const GRPC_PORT: u16 = 7400;
/// The default gRPC port of a node that has no `cluster.toml`.
pub const JOINED_GRPC_PORT: u16 = 11002;
/// Port of probes, metrics and APIs.
pub const HTTP_PORT: u16 = 8080;

/// Smallest volume, in bytes: one block.
pub const VOLUME_BYTES_MIN: u64 = 4096;
/// Largest volume, in bytes. NBD clients store sizes as signed 64-bit numbers. The store enforces
/// a smaller maximum.
pub const VOLUME_BYTES_MAX: u64 = (1 << 63) - SECTOR_BYTES;
/// A volume's size is a multiple of this, the smallest unit that kernels address.
const SECTOR_BYTES: u64 = 512;

/// A checked cluster description: every replica names a node in it, and no two nodes share a name
/// or an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConfig {
    name: ClusterName,
    id: Option<ClusterId>,
    nodes: Vec<NodeConfig>,
    shards: ShardMap,
    /// A shard without a list has none.
    preferred_leaders: BTreeMap<ShardId, Vec<NodeName>>,
    volumes: VolumePolicy,
    origin: Origin,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// The node's name, unique in the cluster.
    pub name: NodeName,
    /// The addresses that other processes connect to.
    pub addresses: NodeAddresses,
    /// The addresses to bind, derived from `addresses` by [`HostPort::to_listen`].
    pub listen: NodeAddresses,
}

/// The three addresses of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddresses {
    /// NBD clients.
    pub nbd: HostPort,
    /// Raft and internal gRPC.
    pub grpc: HostPort,
    /// Probes and metrics.
    pub http: HostPort,
}

/// What happens when a client attaches to a volume that does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumePolicy {
    /// Whether the first attach creates the volume (the default). If false, the attach is refused.
    pub auto_create: bool,
    /// Size of an auto-created volume: a multiple of 512 bytes between [`VOLUME_BYTES_MIN`] and
    /// [`VOLUME_BYTES_MAX`]. Default 1 GiB. Only written data uses disk space.
    pub default_size: ByteSize,
}

impl Default for VolumePolicy {
    fn default() -> Self {
        Self { auto_create: true, default_size: ByteSize::new(1 << 30) }
    }
}

impl ClusterConfig {
    /// Reads a `cluster.toml`.
    ///
    /// # Errors
    /// The file cannot be read, parsed or validated.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = std::fs::read_to_string(path)
            .map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
        Self::from_toml(&text, path)
    }

    /// Loads the cluster from `file` if one is given, and otherwise from the environment.
    ///
    /// # Errors
    /// A usage error if the configuration is missing or invalid.
    pub fn from_file_or_env(file: Option<&Path>) -> Result<Self, Failure> {
        match file {
            Some(path) => Self::load(path).map_err(Failure::usage),
            None => Self::from_env().map_err(Failure::usage)?.ok_or_else(|| {
                Failure::usage(anyhow::anyhow!("no cluster: give --cluster FILE or set NBD_SHARDS"))
            }),
        }
    }

    /// Like [`from_file_or_env`](Self::from_file_or_env), for a service that could also join. The
    /// systemd units always name a file, so a mistyped `NBD_JOIN` shows as a missing file.
    ///
    /// # Errors
    /// A usage error if the configuration is missing or invalid.
    pub fn of_service(file: Option<&Path>) -> Result<Self, Failure> {
        match file.filter(|path| matches!(path.try_exists(), Ok(false))) {
            Some(path) => Err(Failure::usage(anyhow::anyhow!(
                "the cluster file {} does not exist: create it, or name a running node in \
                 NBD_JOIN or --join",
                path.display()
            ))),
            None => Self::from_file_or_env(file),
        }
    }

    /// Parses and validates the text of a `cluster.toml`. `path` is only used in error messages.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn from_toml(text: &str, path: &Path) -> Result<Self, ConfigError> {
        raw::from_toml(text, &ConfigSource::File(path.to_owned()))
    }

    /// Loads the cluster from the environment. Returns `None` if `NBD_SHARDS` is not set.
    ///
    /// # Errors
    /// A variable that is not UTF-8, does not parse, or breaks a rule.
    pub fn from_env() -> Result<Option<Self>, ConfigError> {
        raw::from_env(|name| std::env::var_os(name))
    }

    /// Builds a cluster from typed parts, with the same validation as for a file.
    ///
    /// # Errors
    /// The first validation failure.
    pub fn new(
        name: ClusterName,
        nodes: Vec<NodeConfig>,
        shards: Vec<Vec<NodeName>>,
        volumes: VolumePolicy,
    ) -> Result<Self, ConfigError> {
        Self::checked(&ConfigSource::Program, name, nodes, shards, volumes)
    }

    /// The cluster's name, the same in all its processes and data directories.
    #[must_use]
    pub const fn name(&self) -> &ClusterName {
        &self.name
    }

    /// The cluster ID that the key `cluster_id` demands from all processes.
    #[must_use]
    pub const fn pinned_id(&self) -> Option<ClusterId> {
        self.id
    }

    /// Sets the key `cluster_id`.
    #[must_use]
    pub fn with_pinned_id(self, id: Option<ClusterId>) -> Self {
        Self { id, ..self }
    }

    /// Every node, in the order given.
    #[must_use]
    pub fn nodes(&self) -> &[NodeConfig] {
        &self.nodes
    }

    #[must_use]
    pub fn node(&self, name: &NodeName) -> Option<&NodeConfig> {
        self.nodes.iter().find(|node| node.name == *name)
    }

    /// The gRPC addresses of the configured nodes of each shard that no split has created.
    #[must_use]
    pub fn grpc_addresses(&self) -> Vec<Vec<String>> {
        (0..self.shard_count().get()).map(|shard| self.grpc_addresses_of(ShardId(shard))).collect()
    }

    /// The gRPC addresses of the configured nodes of `shard`.
    #[must_use]
    pub fn grpc_addresses_of(&self, shard: ShardId) -> Vec<String> {
        let address = |name| Some(self.node(name)?.addresses.grpc.to_string());
        self.replicas(shard).iter().filter_map(address).collect()
    }

    /// The number of shards at the creation of the cluster. [`Self::shard_map`] has all shards.
    #[must_use]
    pub const fn shard_count(&self) -> NonZeroU32 {
        self.shards.shard_count()
    }

    /// Which nodes hold which shard.
    #[must_use]
    pub const fn shard_map(&self) -> &ShardMap {
        &self.shards
    }

    /// The nodes that hold a replica of `shard`, in the order given. Empty for a shard out of
    /// range.
    #[must_use]
    pub fn replicas(&self, shard: ShardId) -> &[NodeName] {
        self.shards.nodes_of(shard).unwrap_or_default()
    }

    /// The nodes that should lead `shard`, best first. Empty if any node may lead.
    #[must_use]
    pub fn preferred_leaders(&self, shard: ShardId) -> &[NodeName] {
        self.preferred_leaders.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// Takes the preferred leaders from `other`.
    ///
    /// # Errors
    /// A preferred leader is not a replica of its shard here.
    pub fn with_preferred_leaders_of(self, other: &Self) -> Result<Self, ConfigError> {
        let lists = self.shards.shards().map(|(shard, _)| other.preferred_leaders(shard).to_vec());
        let lists = lists.collect();
        self.with_preferred_leaders(&ConfigSource::Program, lists)
    }

    /// The shards that have a replica on `node`, in ascending order.
    pub fn shards_of(&self, node: &NodeName) -> impl Iterator<Item = ShardId> {
        self.shards.shards_of(node)
    }

    /// The bootstrap id of the replica of `shard` on `node`: its position in the shard's list,
    /// starting at 1. The list's order must therefore never change after the cluster has started.
    #[must_use]
    pub fn replica_id(&self, shard: ShardId, node: &NodeName) -> Option<ReplicaId> {
        let index = self.replicas(shard).iter().position(|replica| replica == node)?;
        ReplicaId::new(u64::try_from(index).ok()? + 1)
    }

    #[must_use]
    pub const fn volumes(&self) -> VolumePolicy {
        self.volumes
    }

    /// Serializes the cluster as a `cluster.toml`. Listen addresses are not included.
    #[must_use]
    pub fn to_toml(&self) -> String {
        raw::to_toml(self)
    }

    /// A checksum of the settings, with which processes compare their configurations. Comments,
    /// formatting and the order of `[[nodes]]` do not change it, nor does the map. It is 0 with
    /// `--join`.
    #[must_use]
    pub fn digest(&self) -> u32 {
        match self.origin {
            Origin::File => raw::digest(self),
            Origin::Overlay { digest } => digest,
            Origin::Join => 0,
        }
    }

    fn with_preferred_leaders(
        self,
        origin: &ConfigSource,
        preferred_leaders: Vec<Vec<NodeName>>,
    ) -> Result<Self, ConfigError> {
        for ((shard, replicas), nodes) in self.shards.shards().zip(&preferred_leaders) {
            let field = |index: usize| format!("shards[{shard}].preferred_leaders[{index}]");
            for (index, node) in nodes.iter().enumerate() {
                if !replicas.contains(node) {
                    let known: Vec<&str> = replicas.iter().map(NodeName::as_str).collect();
                    let problem = InvalidValue::NotAReplica(known.join(", "));
                    return Err(origin.field(field(index), node, problem));
                }
                if let Some(earlier) = nodes[..index].iter().position(|other| other == node) {
                    let problem = InvalidValue::Duplicate(field(earlier));
                    return Err(origin.field(field(index), node, problem));
                }
            }
        }
        let lists = self.shards.shards().map(|(shard, _)| shard).zip(preferred_leaders);
        Ok(Self {
            preferred_leaders: lists.filter(|(_, nodes)| !nodes.is_empty()).collect(),
            ..self
        })
    }

    fn checked(
        origin: &ConfigSource,
        name: ClusterName,
        nodes: Vec<NodeConfig>,
        shards: Vec<Vec<NodeName>>,
        volumes: VolumePolicy,
    ) -> Result<Self, ConfigError> {
        check_nodes(origin, &nodes)?;
        let shards = ShardMap::new(shards).map_err(|error| origin.shard_map_error(error))?;
        check_replicas(origin, &nodes, &shards)?;
        check_volumes(origin, volumes)?;
        let preferred_leaders = BTreeMap::new();
        Ok(Self { name, id: None, nodes, shards, preferred_leaders, volumes, origin: Origin::File })
    }
}

fn check_nodes(origin: &ConfigSource, nodes: &[NodeConfig]) -> Result<(), ConfigError> {
    let mut names = HashMap::new();
    let mut addresses: HashMap<&HostPort, String> = HashMap::new();
    for (index, node) in nodes.iter().enumerate() {
        if let Some(earlier) = names.insert(&node.name, index) {
            let field = format!("nodes[{index}].name");
            let problem = InvalidValue::Duplicate(format!("nodes[{earlier}].name"));
            return Err(origin.field(field, &node.name, problem));
        }
        let NodeAddresses { nbd, grpc, http } = &node.addresses;
        for (key, address) in [("nbd", nbd), ("grpc", grpc), ("http", http)] {
            let field = format!("nodes[{index}].{key}");
            if address.port() == 0 {
                return Err(origin.field(field, address, InvalidValue::PortZero));
            }
            if let Some(earlier) = addresses.insert(address, field.clone()) {
                return Err(origin.field(field, address, InvalidValue::Duplicate(earlier)));
            }
        }
    }
    Ok(())
}

fn check_replicas(
    origin: &ConfigSource,
    nodes: &[NodeConfig],
    shards: &ShardMap,
) -> Result<(), ConfigError> {
    for (shard, replicas) in shards.shards() {
        let unknown = |replica: &&NodeName| !nodes.iter().any(|node| node.name == **replica);
        if let Some(replica) = replicas.iter().find(unknown) {
            let known: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
            let problem = InvalidValue::UnknownNode(known.join(", "));
            return Err(origin.field(origin.replicas_field(shard), replica, problem));
        }
    }
    Ok(())
}

fn check_volumes(origin: &ConfigSource, volumes: VolumePolicy) -> Result<(), ConfigError> {
    let bytes = volumes.default_size.bytes();
    let in_range = (VOLUME_BYTES_MIN..=VOLUME_BYTES_MAX).contains(&bytes);
    if in_range && bytes.is_multiple_of(SECTOR_BYTES) {
        return Ok(());
    }
    Err(origin.field(origin.default_size_field(), volumes.default_size, InvalidValue::VolumeSize))
}
