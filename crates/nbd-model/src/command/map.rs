//! The command that replaces the cluster map. It needs [`crate::FormatLevel::GROWTH`].

use bytes::Bytes;

use super::{CommandKind, encode_with_body, metadata_header};
use crate::cluster_map::ClusterMap;

/// Stores `map` if the stored map has the version `expected`, which is 0 without one. Returns
/// `None` if the map exceeds a limit.
#[must_use]
pub fn encode_set_map(expected: u64, map: &ClusterMap) -> Option<Bytes> {
    Some(encode_with_body(&metadata_header(CommandKind::SetMap, expected), &map.encode()?))
}
