//! Raises a new shard to the highest format level of its founders.
//!
//! A shard forms at the first level. A founder that has just seen all others fresh then asks for
//! the same raise as an operator. The leader refuses if a member's node had data before, because
//! the raise would end that node's way back. No other level is ever raised automatically.

use std::sync::Arc;
use std::time::Duration;

use nbd_model::{FormatLevel, ShardId};
use nbd_rpc::{conflict_kind, v1, with_timeout};
use tonic::Status;
use tracing::info;

use crate::members::formation::{AdminPeers, Founders, NodeIdentity, ShardFormer};

/// How long a raise usually takes at most. A founder tries for as long as its process runs.
pub(crate) const RAISE_MAX: Duration = Duration::from_secs(30);

const RETRY_WAIT: Duration = Duration::from_millis(200);

impl ShardFormer {
    /// Starts the raise in the background.
    pub(super) fn raise_new_shard(&self, shard: ShardId, founders: &Founders) {
        let (identity, peers) = (Arc::clone(&self.identity), Arc::clone(&self.peers));
        // Every replica forwards the call to the leader.
        let Some((_, grpc)) = founders.nodes.first().cloned() else { return };
        if identity.level_max == FormatLevel::FIRST {
            return;
        }
        nbd_service::tasks::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            let Err(refusal) = raise(&identity, &peers, shard, &grpc).await else { return };
            let reason = nbd_rpc::reason(&refusal);
            info!(%shard, reason, "new shard keeps its format level: run `nbdctl cluster upgrade`");
        }));
    }
}

/// Retries until the shard has the node's highest level, or an earlier release is in the way.
async fn raise(
    identity: &NodeIdentity,
    peers: &AdminPeers,
    shard: ShardId,
    grpc: &str,
) -> Result<(), Status> {
    let mut client =
        peers.client(None, grpc).map_err(|error| Status::internal(error.to_string()))?;
    let mut level = FormatLevel::FIRST;
    while level < identity.level_max {
        let (to, next) = (identity.address(shard), level.next());
        let request = v1::RaiseFormatLevelRequest { to, level: next.get(), only_new_nodes: true };
        match client.raise_format_level(with_timeout(RAISE_MAX, request)).await {
            Ok(_) => level = next,
            Err(status) if is_final(&status) => return Err(status),
            Err(_) => tokio::time::sleep(RETRY_WAIT).await,
        }
    }
    Ok(())
}

/// Other refusals pass, such as that of a node which has not learned the new cluster ID yet.
fn is_final(status: &Status) -> bool {
    status.code() == tonic::Code::Unimplemented
        || conflict_kind(status) == Some(v1::Conflict::EarlierRelease)
}
