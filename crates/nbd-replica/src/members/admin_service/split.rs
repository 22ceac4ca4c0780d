//! Splits a shard at its leader, and prepares the other voters for that.
//!
//! Clients of the moved volumes wait from the entry until a majority has run a checkpoint, and has
//! elected a leader. All voters therefore run checkpoints first, until these are short.

use std::time::Duration;

use nbd_model::cluster_map::NODE_REPLICAS_MAX;
use nbd_model::command::SplitOrder;
use nbd_model::{FormatLevel, Outcome, Rejection, ReplicaId, ReplicaInfo, ShardId, ShardOrigin};
use nbd_rpc::{v1, with_timeout};
use nbd_service::tasks::TaskSet;
use nbd_service::workers::run_blocking;
use tokio::time::Instant;
use tonic::Status;
use tracing::info;

use super::{AdminLeader, AdminService, has_caught_up};

/// After checkpoints that took less than this, the next ones have little to do.
const SHORT_CHECKPOINT: Duration = Duration::from_millis(400);

/// The leader gives up if the voters need longer to reach a short checkpoint.
pub(crate) const PREPARE_MAX: Duration = Duration::from_secs(30);

/// Whether another round of checkpoints would gain little. On a large node, even an empty
/// checkpoint is slow; `scale` is its [`nbd_store::ShardReader::step_scale`].
fn is_short(round: Duration, previous: Duration, scale: usize) -> bool {
    let limit = SHORT_CHECKPOINT.saturating_mul(u32::try_from(scale).unwrap_or(u32::MAX));
    round < SHORT_CHECKPOINT || (round < limit && round > previous / 4 * 3)
}

fn refused(shard: ShardId, reason: impl std::fmt::Display) -> Status {
    Status::failed_precondition(format!("cannot split shard {shard}: {reason}"))
}

impl AdminService {
    /// Returns `None` if the request only asks whether a split is possible.
    pub(super) async fn split_shard(
        &self,
        leader: &AdminLeader,
        request: &v1::SplitRequest,
    ) -> Result<Option<ShardOrigin>, Status> {
        let (shard, reader) = (leader.group.shard(), leader.group.reader());
        if self.followed_map().is_none() {
            let text = "placement is manual: run `nbdctl cluster set --placement auto` first";
            return Err(refused(shard, text));
        }
        let attached = &self.hosted(shard)?.hosted.attached;
        if let Some((name, _)) = attached.front_ends_below(FormatLevel::GROWTH).pop_first() {
            return Err(refused(
                shard,
                format!("front end {name} cannot follow a split: upgrade it"),
            ));
        }
        leader.wait_for_proposals().await?;
        leader.check_split(request).await?;
        let members = self.parts.addresses.resolve(leader.member_infos());
        if request.new_shard == 0 {
            leader.split_point().await?;
            return self.prepare_voters(shard, &members, false).await.map(|()| None);
        }

        let give_up_at = Instant::now() + PREPARE_MAX;
        let mut previous = Duration::MAX;
        let first_hash = loop {
            let began = Instant::now();
            let prepared = self.prepare_voters(shard, &members, true);
            let too_slow = "its disks are too busy for a short pause: try again later";
            tokio::time::timeout_at(give_up_at, prepared)
                .await
                .map_err(|_| refused(shard, too_slow))??;
            let round = began.elapsed();
            if is_short(round, previous, reader.step_scale()) {
                break leader.split_point().await?;
            }
            previous = round;
        };

        let _lock = leader.group.lock_membership().await;
        let hashes = reader.lineage().hashes(shard);
        let order = SplitOrder {
            shard: ShardId(request.new_shard),
            first_hash,
            last_hash: hashes.last,
            roots: self.parts.addresses.cluster().current().shard_count(),
            members: leader.check_split(request).await?,
            lost_ids: None,
        };
        match leader.group.run(order.encode()).await {
            Ok(Outcome::ShardSplit) => {}
            Ok(Outcome::Rejected(reason)) => return Err(refused(shard, reason)),
            Ok(other) => return Err(Status::internal(format!("a split returned {other:?}"))),
            Err(error) => return Err(Status::unavailable(error.to_string())),
        }
        info!(%shard, new = %order.shard, first_hash, "shard split");
        let (root, last_hash) = (hashes.root, hashes.last);
        Ok(Some(ShardOrigin { shard: order.shard, parent: shard, root, first_hash, last_hash }))
    }

    /// The other end of [`Self::prepare_voters`].
    pub(super) async fn prepare_for_split(&self, runs_checkpoint: bool) -> Result<(), Status> {
        if self.parts.shards.len() >= NODE_REPLICAS_MAX {
            let text = format!("it has its limit of {NODE_REPLICAS_MAX} replicas");
            return Err(Status::failed_precondition(text));
        }
        if self.followed_map().is_none() {
            return Err(Status::unavailable("it does not follow the map yet"));
        }
        if runs_checkpoint {
            self.parts.checkpoints.complete().await;
        }
        if self.parts.meter.space.checkpoint_lacks_space() {
            return Err(Status::failed_precondition("its disk is too full for a checkpoint"));
        }
        Ok(())
    }

    /// Checks that the node of each voter can host the new shard.
    async fn prepare_voters(
        &self,
        shard: ShardId,
        voters: &[ReplicaInfo],
        run_checkpoint: bool,
    ) -> Result<(), Status> {
        let mut calls = TaskSet::new();
        for voter in voters {
            let (mut client, node) = (self.client_of(voter)?, voter.node.clone());
            let to = self.parts.identity.address(shard);
            let request = with_timeout(PREPARE_MAX, v1::PrepareSplitRequest { to, run_checkpoint });
            calls.spawn(async move {
                client.prepare_split(request).await.map(drop).map_err(|status| {
                    refused(
                        shard,
                        format!("node {node} is not ready: {}", nbd_rpc::reason(&status)),
                    )
                })
            });
        }
        calls.join_all().await.into_iter().collect()
    }
}

impl AdminLeader {
    /// Returns the voters, if they are those of the order and all are healthy.
    async fn check_split(&self, request: &v1::SplitRequest) -> Result<Vec<ReplicaId>, Status> {
        let (shard, reader, status) =
            (self.group.shard(), self.group.reader(), self.status().await?);
        reader.check_settled().map_err(|reason| refused(shard, reason))?;
        let voters: Vec<_> = status.membership.all().collect();
        let is_current = voters.len() == request.members.len()
            && voters.iter().all(|id| request.members.contains(&id.get()))
            && reader.lineage().splits().len() == request.splits_known as usize;
        if !is_current {
            return Err(refused(shard, "it has changed just now: try again"));
        }
        let me = self.me()?.replica;
        let lags = |info: &ReplicaInfo| info.id != me && !has_caught_up(&status, info.id);
        match self.member_infos().into_iter().find(lags) {
            Some(ReplicaInfo { node, .. }) => Err(refused(
                shard,
                format!("its replica on node {node} is down or lags: see `nbdctl health`"),
            )),
            None => Ok(voters),
        }
    }

    async fn split_point(&self) -> Result<u64, Status> {
        let reader = self.group.reader().clone();
        let found = run_blocking(move || reader.stored().split_point()).await;
        found.ok_or_else(|| refused(self.group.shard(), Rejection::OneFamily))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Bug: a node with terabytes never reached the fixed limit while it freed a deleted volume.
    #[test]
    fn only_a_large_node_accepts_long_rounds_once_they_stop_shrinking() {
        let ms = Duration::from_millis;
        assert!(is_short(ms(300), Duration::MAX, 1) && !is_short(ms(900), ms(900), 1));
        assert!(is_short(ms(900), ms(1000), 8) && !is_short(ms(900), ms(2000), 8));
        assert!(!is_short(ms(900), Duration::MAX, 8) && !is_short(ms(4000), ms(4000), 8));
    }
}
