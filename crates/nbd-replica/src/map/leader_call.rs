//! Reaches the leader of shard 0 from any node.
//!
//! The caller tries the shard's nodes itself. No stale map can then pass a call around in a circle,
//! and the leader sees the caller's certificate.

use std::time::Duration;

use nbd_rpc::v1::{self, NotBegun};
use nbd_rpc::{is_denied, not_begun, reason, why_not_begun};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::members::cluster_id::FIRST_SHARD;
use crate::other_shards::{ShardCaller, describe};

/// The leader may have to call other nodes, and to commit an entry.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// In a handler, returns the leader's reply to `$message`, unless this node leads shard 0.
macro_rules! forward_to_leader {
    ($editor:expr, $client:ident::$method:ident, $message:ident $(, $timeout:expr)?) => {
        if !$editor.is_local($message.to.as_ref())? {
            let forward = |channel, to| {
                let mut request = $message.clone();
                request.to = Some(to);
                $(let request = nbd_rpc::with_timeout($timeout, request);)?
                async move { $client::new(channel).$method(request).await }
            };
            return $editor.call_leader(forward).await;
        }
    };
}

pub(crate) use forward_to_leader;

/// Makes `call` at one node after another, until one begins it. `hint` is tried first.
pub(super) async fn call_leader<T, F: Future<Output = Result<Response<T>, Status>>>(
    caller: &ShardCaller,
    hint: Option<String>,
    call: impl Fn(Channel, v1::ShardAddress) -> F,
) -> Result<Response<T>, Status> {
    let cluster = caller.target(FIRST_SHARD).cluster;
    let to = v1::ShardAddress { cluster, shard: FIRST_SHARD.0, forwarded: true };
    // A transport error has a source. All calls to this leader are safe to repeat.
    let is_final = |status: &Status| {
        !is_denied(status)
            && std::error::Error::source(status).is_none()
            && why_not_begun(status).is_none()
    };
    let contacts = caller.addresses(FIRST_SHARD, hint);
    let call = |channel| call(channel, to.clone());
    let reply = caller.call_in_turn(FIRST_SHARD, contacts, CALL_TIMEOUT, is_final, call).await;
    reply.map_err(|misses| match misses.iter().rfind(|(_, status)| is_denied(status)) {
        Some((_, denial)) => Status::permission_denied(reason(denial)),
        None => {
            let text = format!("no leader of shard 0 answers ({})", describe(&misses));
            not_begun(NotBegun::NoLeader, text)
        }
    })?
}
