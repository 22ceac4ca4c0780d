//! The unvalidated form of the cluster configuration, and its conversion to [`ClusterConfig`].

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::str::FromStr;

use nbd_model::checksum::crc32c;
use nbd_model::{ClusterId, NodeName, ShardId};
use serde::{Deserialize, Serialize};

use super::address::HostPort;
use super::error::{ConfigError, ConfigSource, InvalidValue};
use super::{
    ClusterConfig, GRPC_PORT, HTTP_PORT, NBD_PORT, NodeAddresses, NodeConfig, VolumePolicy,
};
use crate::units::ByteSize;

const SHARDS: &str = "NBD_SHARDS";
const CLUSTER: &str = "NBD_CLUSTER";
const CLUSTER_ID: &str = "NBD_CLUSTER_ID";
const AUTO_CREATE: &str = "NBD_AUTO_CREATE";
const DEFAULT_SIZE: &str = "NBD_DEFAULT_SIZE";

/// The cluster's name if `NBD_CLUSTER` is not set.
pub const CLUSTER_DEFAULT: &str = "cinderblock";

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RawCluster {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
    nodes: Vec<RawNode>,
    shards: Vec<RawShard>,
    #[serde(default)]
    volumes: RawVolumes,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RawNode {
    name: String,
    nbd: String,
    grpc: String,
    http: String,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RawShard {
    replicas: Vec<String>,
    /// Omitted if empty, because earlier releases refuse unknown keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    preferred_leaders: Vec<String>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
struct RawVolumes {
    auto_create: bool,
    default_size: ByteSize,
}

impl Default for RawVolumes {
    fn default() -> Self {
        let VolumePolicy { auto_create, default_size } = VolumePolicy::default();
        Self { auto_create, default_size }
    }
}

pub(super) fn from_toml(text: &str, origin: &ConfigSource) -> Result<ClusterConfig, ConfigError> {
    let raw: RawCluster = toml::from_str(text).map_err(|error| ConfigError::Parse {
        origin: origin.clone(),
        location: describe_line(text, error.span().map_or(0, |span| span.start)),
        message: error.message().to_owned(),
    })?;
    let name = parse_name(origin, "name", &raw.name)?;
    let nodes = (0..).zip(&raw.nodes).map(|(index, node)| parse_node(origin, index, node));
    let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
    let preferred_leaders = parse_preferred_leaders(origin, &raw.shards)?;
    let shards = raw.shards.into_iter().map(|shard| shard.replicas).collect::<Vec<_>>();
    let shards = parse_shards(origin, &shards)?;
    let RawVolumes { auto_create, default_size } = raw.volumes;
    let id = parse_id(origin, "cluster_id", raw.cluster_id)?;
    ClusterConfig::checked(origin, name, nodes, shards, VolumePolicy { auto_create, default_size })?
        .with_pinned_id(id)
        .with_preferred_leaders(origin, preferred_leaders)
}

/// Returns the number and text of the line at byte `offset`, so that an error shows field and
/// value.
fn describe_line(text: &str, offset: usize) -> String {
    let before = text.get(..offset).unwrap_or(text);
    let number = before.matches('\n').count() + 1;
    let line = text.lines().nth(number - 1).unwrap_or_default().trim();
    format!("line {number}: {line}")
}

fn parse_node(
    origin: &ConfigSource,
    index: usize,
    raw: &RawNode,
) -> Result<NodeConfig, ConfigError> {
    let field = |key: &str| format!("nodes[{index}].{key}");
    let address = |key: &str, text: &str| {
        text.parse::<HostPort>()
            .map_err(|error| origin.field(field(key), text, InvalidValue::Address(error)))
    };
    let name = parse_name(origin, &field("name"), &raw.name)?;
    let addresses = NodeAddresses {
        nbd: address("nbd", &raw.nbd)?,
        grpc: address("grpc", &raw.grpc)?,
        http: address("http", &raw.http)?,
    };
    Ok(NodeConfig::new(name, addresses))
}

fn parse_shards(
    origin: &ConfigSource,
    shards: &[Vec<String>],
) -> Result<Vec<Vec<NodeName>>, ConfigError> {
    let names = |(shard, replicas): (ShardId, &Vec<String>)| {
        let field = origin.replicas_field(shard);
        replicas.iter().map(|name| parse_name(origin, &field, name)).collect()
    };
    (0..).map(ShardId).zip(shards).map(names).collect()
}

fn parse_preferred_leaders(
    origin: &ConfigSource,
    shards: &[RawShard],
) -> Result<Vec<Vec<NodeName>>, ConfigError> {
    let names = |(index, shard): (usize, &RawShard)| {
        let field = format!("shards[{index}].preferred_leaders");
        shard.preferred_leaders.iter().map(|name| parse_name(origin, &field, name)).collect()
    };
    shards.iter().enumerate().map(names).collect()
}

fn parse_name<N>(origin: &ConfigSource, field: &str, text: &str) -> Result<N, ConfigError>
where
    N: FromStr<Err = nbd_model::InvalidName>,
{
    text.parse()
        .map_err(|error| origin.field(field, format_args!("{text:?}"), InvalidValue::Name(error)))
}

fn parse_id(
    origin: &ConfigSource,
    field: &str,
    text: Option<String>,
) -> Result<Option<ClusterId>, ConfigError> {
    let Some(text) = text else { return Ok(None) };
    let invalid =
        |error| origin.field(field, format_args!("{text:?}"), InvalidValue::ClusterId(error));
    text.trim().parse().map(Some).map_err(invalid)
}

pub(super) fn from_env(
    lookup: impl Fn(&str) -> Option<OsString>,
) -> Result<Option<ClusterConfig>, ConfigError> {
    let origin = ConfigSource::Environment;
    // Compose passes unset variables as empty strings.
    let variable = |name: &'static str| match lookup(name).map(OsString::into_string) {
        Some(Ok(text)) if text.trim().is_empty() => Ok(None),
        Some(Ok(text)) => Ok(Some(text)),
        Some(Err(bytes)) => Err(origin.field(name, bytes.display(), InvalidValue::NotUtf8)),
        None => Ok(None),
    };
    let Some(text) = variable(SHARDS)? else { return Ok(None) };
    let shards: Vec<Vec<String>> =
        serde_json::from_str(&text).map_err(|error| ConfigError::Parse {
            origin: origin.clone(),
            location: format!("{SHARDS} = {text}"),
            message: format!("{error}; write JSON as in [[\"nbd-1-1\"]]"),
        })?;
    let shards = parse_shards(&origin, &shards)?;
    let nodes = nodes_by_host_name(&shards);
    let name = variable(CLUSTER)?;
    let name = parse_name(&origin, CLUSTER, name.as_deref().unwrap_or(CLUSTER_DEFAULT))?;

    let mut volumes = VolumePolicy::default();
    if let Some(text) = variable(AUTO_CREATE)? {
        volumes.auto_create = match text.trim() {
            "true" | "1" => true,
            "false" | "0" => false,
            _ => return Err(origin.field(AUTO_CREATE, text, InvalidValue::NotBool)),
        };
    }
    if let Some(text) = variable(DEFAULT_SIZE)? {
        let size = text.parse();
        volumes.default_size =
            size.map_err(|error| origin.field(DEFAULT_SIZE, &text, InvalidValue::Size(error)))?;
    }
    let id = parse_id(&origin, CLUSTER_ID, variable(CLUSTER_ID)?)?;
    Ok(Some(ClusterConfig::checked(&origin, name, nodes, shards, volumes)?.with_pinned_id(id)))
}

/// Derives the nodes from `shards`, sorted by name. Each node uses its name as its host name and
/// listens on all interfaces.
fn nodes_by_host_name(shards: &[Vec<NodeName>]) -> Vec<NodeConfig> {
    let names: BTreeSet<&NodeName> = shards.iter().flatten().collect();
    let node = |name: &NodeName| NodeConfig {
        name: name.clone(),
        addresses: NodeAddresses {
            nbd: HostPort::of_node(name, NBD_PORT),
            grpc: HostPort::of_node(name, GRPC_PORT),
            http: HostPort::of_node(name, HTTP_PORT),
        },
        listen: NodeAddresses {
            nbd: HostPort::any(NBD_PORT),
            grpc: HostPort::any(GRPC_PORT),
            http: HostPort::any(HTTP_PORT),
        },
    };
    names.into_iter().map(node).collect()
}

pub(super) fn to_toml(cluster: &ClusterConfig) -> String {
    toml::to_string(&to_raw(cluster)).expect("strings, lists and booleans always serialize")
}

/// Releases must agree on the digest, so a new key must be omitted while it has its default. JSON
/// is hashed, because its compact form does not depend on the version of a library.
pub(super) fn digest(cluster: &ClusterConfig) -> u32 {
    let mut raw = to_raw(cluster);
    raw.nodes.sort_by(|one, other| one.name.cmp(&other.name));
    let json = serde_json::to_vec(&raw).expect("strings, lists and booleans always serialize");
    crc32c(&json)
}

fn to_raw(cluster: &ClusterConfig) -> RawCluster {
    let node = |node: &NodeConfig| RawNode {
        name: node.name.to_string(),
        nbd: node.addresses.nbd.to_string(),
        grpc: node.addresses.grpc.to_string(),
        http: node.addresses.http.to_string(),
    };
    let shard = |(shard, replicas): (ShardId, &[NodeName])| RawShard {
        replicas: replicas.iter().map(NodeName::to_string).collect(),
        preferred_leaders: cluster
            .preferred_leaders(shard)
            .iter()
            .map(NodeName::to_string)
            .collect(),
    };
    RawCluster {
        name: cluster.name.to_string(),
        cluster_id: cluster.id.map(|id| id.to_string()),
        nodes: cluster.nodes.iter().map(node).collect(),
        shards: cluster.shards.shards().map(shard).collect(),
        volumes: RawVolumes {
            auto_create: cluster.volumes.auto_create,
            default_size: cluster.volumes.default_size,
        },
    }
}
