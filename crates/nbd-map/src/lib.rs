//! How a node, load balancer or control API gets the cluster map from the nodes.
//!
//! - [`JoinFlags`] and [`Join`]: the first map of a process that has no `cluster.toml`.
//! - [`MapFollower`]: all later maps.
//! - [`SavedMap`]: the last map, for the next start.
//! - [`restart`]: the order in the map that makes a process end.

mod follower;
mod join;
pub mod restart;
#[cfg(test)]
mod sample;
mod saved;

use std::time::Duration;

use nbd_rpc::v1::map_client::MapClient;
use nbd_rpc::{BoxFuture, Channels, v1};
use tonic::Status;

pub use self::follower::{Answer, MapFollower, StartContacts, WAIT_MAX};
pub use self::join::{Found, JOIN_TIMEOUT, Join, JoinError, JoinFlags};
pub use self::saved::SavedMap;

/// Calls `Map.GetMap` at whichever node listens at `address`.
#[must_use]
pub fn get_map(
    channels: &Channels,
    address: &str,
    request: v1::GetMapRequest,
    timeout: Duration,
) -> BoxFuture<'static, Result<v1::GetMapReply, Status>> {
    let channel = channels.to(None, address);
    Box::pin(async move {
        let channel = channel.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let reply = tokio::time::timeout(timeout, MapClient::new(channel).get_map(request)).await;
        Ok(reply.map_err(|_| Status::unavailable("no answer in time"))??.into_inner())
    })
}
