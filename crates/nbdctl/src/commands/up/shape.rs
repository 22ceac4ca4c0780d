//! The shape of a cluster: the number of shards and replicas, and the names and ports of the nodes.
//!
//! The shape is fixed at creation, except that replicas can be added. A node that is added to a
//! shard's list joins the group automatically. Other changes are rejected.
//!
//! A new cluster has one node per replica, and each node hosts all shards. Earlier versions gave
//! each shard its own nodes. Such a cluster keeps this layout when it grows.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail};
use nbd_model::{ClusterName, NodeName, ShardId};
use nbd_service::{ByteSize, ClusterConfig, HostPort, NodeAddresses, NodeConfig, VolumePolicy};

const NAME_DEFAULT: &str = "cinderblock";

const SHARDS_DEFAULT: u16 = 1;

/// Three replicas tolerate the loss of any one.
const REPLICAS_DEFAULT: u16 = 3;

/// Limited to one digit, because clusters of earlier versions encode the shard in their ports.
pub(super) const SHARDS_MAX: i64 = 9;

pub(super) const REPLICAS_MAX: i64 = nbd_model::shard_map::REPLICAS_MAX as i64;

/// The range and step of the search for a free base port.
const PORTS_FIRST: u16 = 11_000;
const PORTS_STEP: usize = 1000;
const PORTS_LAST: u16 = 31_000;

/// Smallest value of `--ports`. Lower ports are privileged.
const PORTS_MIN: i64 = 1024;

/// Largest value of `--ports`: all ports of the largest cluster are below 65536.
pub(super) const PORTS_MAX: i64 = 64_000;

/// The requested shape. `None` keeps the current value, or uses the default for a new cluster.
#[derive(Debug, Clone, Default, clap::Args)]
pub(super) struct ShapeFlags {
    /// The name of the cluster. Saved in the data directory. Default: cinderblock.
    #[arg(long, value_name = "NAME")]
    pub(super) name: Option<ClusterName>,

    /// Number of shards, among which volumes are distributed: 1 to 9. Each node hosts all shards. A
    /// new cluster has 1 by default. Only a split adds shards later.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=SHARDS_MAX))]
    pub(super) shards: Option<u16>,

    /// Number of replicas of each shard, each on its own node: 1 to 7. A new cluster has 3 by
    /// default. A higher number adds replicas to an existing cluster.
    #[arg(long, value_name = "M", value_parser = clap::value_parser!(u16).range(1..=REPLICAS_MAX))]
    pub(super) replicas: Option<u16>,

    /// The size of volumes that are created on first attach. Saved for later starts. Default: 1GiB.
    #[arg(long, value_name = "SIZE")]
    #[arg(value_parser = crate::size::parse_and_warn)]
    pub(super) size: Option<ByteSize>,

    /// The base of the nodes' ports. Node nbd-N-M serves NBD at PORT + 100 N + 10 M + 1, gRPC at
    /// the next port, and HTTP at the port after that. A new cluster uses 11000 by default, or the
    /// next thousand at which all ports are free. The ports of a node cannot change later.
    #[arg(long, value_name = "PORT",
          value_parser = clap::value_parser!(u16).range(PORTS_MIN..=PORTS_MAX))]
    pub(super) ports: Option<u16>,
}

/// The cluster configuration to run.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Shape {
    pub(super) cluster: ClusterConfig,
    /// Nodes that were added to an existing cluster.
    pub(super) added: Vec<NodeName>,
}

/// Builds the shape of a new cluster. `is_free` checks whether a port can be bound.
pub(super) fn create(
    shape_flags: &ShapeFlags,
    is_free: &dyn Fn(u16) -> bool,
) -> anyhow::Result<Shape> {
    let shards = shape_flags.shards.unwrap_or(SHARDS_DEFAULT);
    let replicas = shape_flags.replicas.unwrap_or(REPLICAS_DEFAULT);
    let numbers: Vec<NodeNumber> =
        (1..=replicas).map(|replica| NodeNumber { shard: 1, replica }).collect();
    let base = choose_ports(shape_flags.ports, &numbers, is_free)?;
    let nodes = numbers.iter().map(|number| number.node(base)).collect();
    let names: Vec<NodeName> = numbers.iter().map(NodeNumber::name).collect();
    let lists = vec![names; usize::from(shards)];
    let name = shape_flags.name.clone().map_or_else(|| NAME_DEFAULT.parse(), Ok)?;
    let mut volumes = VolumePolicy { auto_create: true, ..VolumePolicy::default() };
    volumes.default_size = shape_flags.size.unwrap_or(volumes.default_size);
    let cluster = ClusterConfig::new(name, nodes, lists, volumes)?;
    Ok(Shape { cluster, added: Vec::new() })
}

/// Applies the flags to an existing cluster, and rejects unsupported changes.
pub(super) fn update(
    existing: &ClusterConfig,
    shape_flags: &ShapeFlags,
    is_free: &dyn Fn(u16) -> bool,
) -> anyhow::Result<Shape> {
    let ShapeFlags { name, shards, replicas, size, ports } = shape_flags;
    if let Some(name) = name.as_ref().filter(|name| *name != existing.name()) {
        bail!("the existing cluster is named {}, not {name}", existing.name());
    }
    let count = existing.shard_count().get();
    if let Some(shards) = shards.filter(|shards| u32::from(*shards) != count) {
        bail!(
            "the existing cluster has {}, not {shards}; volume placement depends on this number, \
             so it cannot change; use another --data-dir for a new cluster",
            counted(count as usize, "shard"),
        );
    }
    let added = match replicas {
        Some(replicas) => missing_replicas(existing, *replicas)?,
        None => Vec::new(),
    };
    if let Some(base) = ports {
        check_ports(existing, *base)?;
    }
    let mut nodes = existing.nodes().to_vec();
    if !added.is_empty() {
        let is_free = |port| is_free(port) && !uses(existing, port);
        let numbers: Vec<NodeNumber> = added.iter().map(|new| new.number).collect();
        let fits = |base: &u16| numbers.iter().flat_map(|number| number.ports(*base)).all(&is_free);
        let base = ports.or_else(|| ports_of(existing).filter(fits));
        let base = choose_ports(base, &numbers, &is_free)?;
        nodes.extend(numbers.iter().map(|number| number.node(base)));
    }
    let of_shard = |shard: ShardId| {
        let new = added.iter().filter(|new| new.shards.contains(&shard));
        existing.replicas(shard).iter().cloned().chain(new.map(|new| new.number.name())).collect()
    };
    let lists = existing.shard_map().shards().map(|(shard, _)| of_shard(shard)).collect();
    let mut volumes = existing.volumes();
    volumes.default_size = size.unwrap_or(volumes.default_size);
    let cluster = ClusterConfig::new(existing.name().clone(), nodes, lists, volumes)?;
    let cluster =
        cluster.with_pinned_id(existing.pinned_id()).with_preferred_leaders_of(existing)?;
    Ok(Shape { cluster, added: added.iter().map(|new| new.number.name()).collect() })
}

/// All node names that `nbdctl up` can generate, starting with `nbd-1-1`.
pub(super) fn all_names() -> impl Iterator<Item = NodeName> {
    all_numbers().map(|number| number.name())
}

/// All possible node numbers, ordered by shard.
fn all_numbers() -> impl Iterator<Item = NodeNumber> {
    let digits = |max: i64| (1..).take_while(move |n| i64::from(*n) <= max);
    digits(SHARDS_MAX).flat_map(move |shard| {
        digits(REPLICAS_MAX).map(move |replica| NodeNumber { shard, replica })
    })
}

/// Formats a count with its noun: `1 shard`, `2 shards`.
pub(super) fn counted(count: usize, what: &str) -> String {
    crate::human::counted(count as u64, what)
}

/// The two numbers in the node name `nbd-N-M`: the node's first shard, and its position in that
/// shard. Both start at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NodeNumber {
    shard: u16,
    replica: u16,
}

impl NodeNumber {
    fn name(&self) -> NodeName {
        let name = format!("nbd-{}-{}", self.shard, self.replica);
        name.parse().expect("nbd-N-M is a valid node name")
    }

    /// The ports for NBD, gRPC and HTTP. The shard sets the hundreds, and the replica sets the
    /// tens.
    fn ports(&self, base: u16) -> [u16; 3] {
        [1, 2, 3].map(|service| base + 100 * self.shard + 10 * self.replica + service)
    }

    fn node(&self, base: u16) -> NodeConfig {
        let addresses = self.addresses(base);
        NodeConfig { name: self.name(), listen: addresses.clone(), addresses }
    }

    fn addresses(&self, base: u16) -> NodeAddresses {
        let address = |port: u16| -> HostPort {
            format!("127.0.0.1:{port}").parse().expect("127.0.0.1:PORT is a valid address")
        };
        let [nbd, grpc, http] = self.ports(base).map(address);
        NodeAddresses { nbd, grpc, http }
    }
}

/// A node that is added to a cluster, and the shards that it hosts.
#[derive(Debug)]
struct NewNode {
    number: NodeNumber,
    shards: Vec<ShardId>,
}

/// The nodes to add so that each shard has `replicas` replicas. Shards that share their nodes also
/// share the new nodes.
fn missing_replicas(existing: &ClusterConfig, replicas: u16) -> anyhow::Result<Vec<NewNode>> {
    let mut groups: Vec<(BTreeSet<&NodeName>, Vec<ShardId>)> = Vec::new();
    for (shard, nodes) in existing.shard_map().shards() {
        let has = nodes.len();
        if has > usize::from(replicas) {
            bail!(
                "shard {shard} of the existing cluster has {}, not {replicas}; --replicas cannot \
                 be lowered, because all replicas count towards the majority",
                counted(has, "replica"),
            );
        }
        let nodes = nodes.iter().collect();
        match groups.iter_mut().find(|(known, _)| *known == nodes) {
            Some((_, shards)) => shards.push(shard),
            None => groups.push((nodes, vec![shard])),
        }
    }
    let mut missing = Vec::new();
    for (nodes, shards) in groups {
        let lacks = usize::from(replicas) - nodes.len();
        if lacks == 0 {
            continue;
        }
        if i64::from(shards[0].0) >= SHARDS_MAX {
            bail!("replicas can only be added to clusters of up to {SHARDS_MAX} shards");
        }
        let shard = u16::try_from(shards[0].0 + 1)?;
        let numbers = (1..).map(|replica| NodeNumber { shard, replica });
        let free = numbers.filter(|number| existing.node(&number.name()).is_none());
        missing.extend(free.take(lacks).map(|number| NewNode { number, shards: shards.clone() }));
    }
    Ok(missing)
}

/// Returns the requested base port, or else the first base at which all ports are free.
fn choose_ports(
    requested: Option<u16>,
    numbers: &[NodeNumber],
    is_free: &dyn Fn(u16) -> bool,
) -> anyhow::Result<u16> {
    if let Some(requested) = requested {
        return Ok(requested);
    }
    let all_free = |base: &u16| numbers.iter().flat_map(|number| number.ports(*base)).all(is_free);
    (PORTS_FIRST..=PORTS_LAST)
        .step_by(PORTS_STEP)
        .find(all_free)
        .context("no free ports for the replicas; choose a base port with --ports")
}

/// Infers the base port from the first node whose ports follow the numbering scheme.
fn ports_of(existing: &ClusterConfig) -> Option<u16> {
    existing.nodes().iter().find_map(|node| {
        let number = all_numbers().find(|number| number.name() == node.name)?;
        let base = node.addresses.nbd.port().checked_sub(number.ports(0)[0])?;
        (node.addresses == number.addresses(base)).then_some(base)
    })
}

/// Whether any node uses `port`.
fn uses(cluster: &ClusterConfig, port: u16) -> bool {
    let of_node = |NodeAddresses { nbd, grpc, http }: &NodeAddresses| {
        [nbd, grpc, http].iter().any(|address| address.port() == port)
    };
    cluster.nodes().iter().any(|node| of_node(&node.addresses))
}

/// Fails if the ports of the existing nodes do not match `base`.
fn check_ports(existing: &ClusterConfig, base: u16) -> anyhow::Result<()> {
    let shards = existing.shard_map().shards().map(|(_, nodes)| nodes);
    for (shard, nodes) in (1..=SHARDS_MAX).zip(shards) {
        let shard = u16::try_from(shard)?;
        let numbers = (1..).map(|replica| NodeNumber { shard, replica });
        for (number, name) in numbers.zip(nodes) {
            let node = existing.node(name).context("a shard lists an unknown node")?;
            if node.name == number.name() && node.addresses != number.addresses(base) {
                bail!(
                    "--ports {base} does not match the existing cluster: {name} has {}; edit \
                     cluster.toml to change the ports",
                    node.addresses.nbd,
                );
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
