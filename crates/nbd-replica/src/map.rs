//! The cluster map on a node. "The map" in docs/internals/PLACEMENT.md explains its rules.
//!
//! - [`start`], [`joining`]: the map with which a node starts, with a file or with `--join`.
//! - [`machine`]: the zone and the address that its machine gives a node.
//! - [`editor`]: changes the map at the leader of shard 0, which [`leader_call`] finds.
//! - [`census`]: asks all shards for their members.
//! - [`service`]: the gRPC service `Map`. [`admission`] decides which nodes may register.
//! - [`zones`]: one zone for all nodes of a machine.
//! - [`registration`]: keeps this node's own entry current.
//! - [`controls`]: the running control APIs and their leases.
//! - [`restart`]: restarts one machine at a time.
//! - [`upkeep`]: follows and stores the map.

mod admission;
mod census;
mod controls;
mod editor;
pub(crate) mod joining;
mod leader_call;
pub(crate) mod machine;
mod quotas;
mod recoveries;
pub(crate) mod registration;
pub(crate) mod restart;
pub(crate) mod service;
pub(crate) mod start;
pub(crate) mod upkeep;
pub(crate) mod zones;

use nbd_model::FormatLevel;
use nbd_rpc::conflicting;
use nbd_rpc::v1::Conflict;
use tonic::Status;

pub(crate) use self::editor::MapEditor;
pub(crate) use self::leader_call::forward_to_leader;

/// The refusal of a call that needs the map.
pub(crate) fn no_map() -> Status {
    let text = format!(
        "the cluster has no map yet, because all shards need format level {}: run `nbdctl cluster \
         upgrade`, or give a new cluster a few seconds",
        FormatLevel::GROWTH
    );
    conflicting(Conflict::EarlierRelease, text)
}
