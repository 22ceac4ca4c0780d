//! The commands of format level 2, which decide who belongs to a shard.

use bytes::Bytes;

use super::{CommandKind, encode_with_body, metadata_header};
use crate::cluster_id::ClusterId;
use crate::ids::NodeName;

/// Stores `id`, unless the shard has another ID. `in_all_shards` records that no shard lacks it.
#[must_use]
pub fn encode_set_cluster_id(id: ClusterId, in_all_shards: bool) -> Bytes {
    let header = metadata_header(CommandKind::SetClusterId, in_all_shards.into());
    encode_with_body(&header, &id.to_bytes())
}

/// Keeps `node` from joining the shard by itself. `false` admits it again.
#[must_use]
pub fn encode_bar_node(node: &NodeName, barred: bool) -> Bytes {
    let header = metadata_header(CommandKind::BarNode, barred.into());
    encode_with_body(&header, node.as_str().as_bytes())
}
