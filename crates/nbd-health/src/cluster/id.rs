//! Keeps the calls of the control API away from nodes with another cluster ID.

use std::time::Duration;

use nbd_model::ShardId;
use nbd_rpc::v1;
use tokio::time::{Instant, sleep, timeout};

use super::{CallError, Cluster};
use crate::limits::RETRY_DELAY;

impl Cluster {
    /// Must precede a call to `shard`. Asks for the ID if no node has answered yet, and returns
    /// what is left of `time`.
    pub(super) async fn ensure_id(
        &self,
        shard: ShardId,
        time: Duration,
    ) -> Result<Duration, CallError> {
        let began = Instant::now();
        let reason = match timeout(time, self.id_search().ensure()).await {
            Ok(Ok(())) => return Ok(time.saturating_sub(began.elapsed())),
            Ok(Err(mixed)) => mixed.to_string(),
            Err(_) => "the nodes do not report their cluster ID in time".to_owned(),
        };
        Err(CallError::Unavailable { shard, reason })
    }

    /// Fails if the node at `grpc` belongs to another cluster.
    pub(super) fn check_id(&self, grpc: &str, reply: &v1::GetNodeReply) -> Result<(), String> {
        let cluster = self.id_search().cluster();
        let (Some(own), Ok(found)) = (cluster.id(), reply.cluster_id.parse()) else {
            return Ok(());
        };
        if own == found {
            return Ok(());
        }
        let reason = format!(
            "the node at {grpc} has the cluster ID {found} instead of {own}: check the address, \
             and the node's data directory"
        );
        cluster.note_conflict(reason.clone());
        Err(reason)
    }

    /// Waits until all shards have the ID, for at most `time`. They get it just after their raise
    /// to format level 2.
    pub async fn await_id(&self, time: Duration) {
        let search = self.id_search();
        let found = async {
            while !search.is_done() {
                sleep(RETRY_DELAY).await;
                search.ask().await;
            }
        };
        // The leaders continue without this process.
        let _ = timeout(time, found).await;
    }
}
