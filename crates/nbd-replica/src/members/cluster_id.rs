//! Makes the cluster ID, spreads it to all shards, and compares it with the configuration.
//!
//! ```text
//!  1 shard 0        its leader commits a random ID, once the shard has format level 2
//!  2 other shards   each leader asks the nodes of shard 0, and commits the same ID
//!  3 shard 0        its leader sees the ID in all shards, and commits this fact
//! ```
//!
//! A shard that lacks the ID after step 3 was formed again on empty disks. It never gets the ID, so
//! load balancers and control APIs refuse it.

use std::time::Duration;

use nbd_model::{ClusterId, FormatLevel, Outcome, ShardId, encode_set_cluster_id};
use nbd_net::Backoff;
use nbd_replica_core::disk::failure::Failure;
use nbd_replica_core::group::handle::GroupHandle;
use nbd_rpc::{IdSearch, KnownCluster, Security};
use nbd_service::ClusterConfig;
use nbd_store::{NodeStore, ShardReader};
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::members::obstacles::Obstacles;

/// The shard that makes the ID.
pub(crate) const FIRST_SHARD: ShardId = ShardId(0);

/// Interval between looks at the local replica.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest pause between a leader's questions to other nodes.
const PAUSE_MAX: Duration = Duration::from_secs(2);

const FORMED_AGAIN: &str = "this shard was formed again on empty disks, so it gets no cluster ID: \
    stop its nodes, and start them with their data directories";

/// Finds the ID that a data directory has. The error says why the node must not start. **Blocks.**
pub(crate) fn at_start(
    config: &ClusterConfig,
    security: Security,
    store: &NodeStore,
) -> Result<KnownCluster, String> {
    let cluster = KnownCluster::new(config.name().clone(), config.pinned_id(), security);
    let assigned = store.assigned_id.read().map_err(|error| {
        format!("cannot read the file cluster-id ({error}): repeat `nbdctl cluster set-id`")
    })?;
    if let Some(id) = assigned {
        // The key also keeps the copy's load balancers and empty nodes away from the original.
        if cluster.pinned() != Some(id) {
            return Err(format!(
                "it is a restored copy with the cluster ID {id}: set cluster_id = \"{id}\" in the \
                 configuration of all processes of the copy"
            ));
        }
        cluster.mark_as_copy();
    }
    for shard in &store.shards {
        learn(&cluster, shard.shard, shard.reader.cluster_id())?;
        cluster.set_lacks_id(shard.shard, lacks_id(&shard.reader));
    }
    Ok(cluster)
}

fn lacks_id(reader: &ShardReader) -> bool {
    reader.formation().is_some_and(|formation| formation.cluster_id.is_none())
}

/// Records the ID that a shard has stored. Fails if this node has another ID.
pub(crate) fn learn(
    cluster: &KnownCluster,
    shard: ShardId,
    stored: Option<ClusterId>,
) -> Result<(), String> {
    let Some(id) = stored else { return Ok(()) };
    cluster.learn(shard, id).map_err(|known| match cluster.pinned() {
        Some(_) => format!(
            "shard {shard} has the cluster ID {id}, but cluster_id is {known}: use the right data \
             directory, correct the key, or run `nbdctl cluster set-id` for a restored copy"
        ),
        None => format!(
            "shard {shard} has the cluster ID {id}, but other shards of this node have {known}: \
             check the addresses in the configuration, and the data directories of all nodes"
        ),
    })
}

/// Follows one shard until it has the ID, and takes the steps above while this node leads it.
#[derive(Debug)]
pub(crate) struct IdKeeper {
    pub(crate) group: GroupHandle,
    /// Asks the nodes of all shards.
    pub(crate) search: IdSearch,
    pub(crate) obstacles: Obstacles,
    pub(crate) failure: Failure,
}

impl IdKeeper {
    pub(crate) async fn run(self) {
        let (shard, reader) = (self.group.shard(), self.group.reader());
        let (mut backoff, mut due) = (Backoff::new(POLL_INTERVAL, PAUSE_MAX), Instant::now());
        loop {
            let stored = reader.cluster_id();
            self.search.cluster().set_lacks_id(shard, lacks_id(reader));
            if let Err(reason) = learn(self.search.cluster(), shard, stored) {
                self.failure.set(reason);
                return;
            }
            if stored.is_some() {
                self.obstacles.clear(shard);
            }
            if stored.is_some() && (shard != FIRST_SHARD || reader.is_id_in_all_shards()) {
                return;
            }
            let leads = self.group.route().borrow().serving;
            if leads && reader.format_level() >= FormatLevel::CLUSTER_ID && due <= Instant::now() {
                if let Some((id, in_all_shards)) = self.next_step(stored).await
                    && let command = encode_set_cluster_id(id, in_all_shards)
                    && let Ok(Outcome::Done) = self.group.run(command).await
                {
                    if in_all_shards {
                        info!("all shards have the cluster ID");
                    }
                    continue;
                }
                due = backoff.next_deadline();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the ID to commit now, and whether all shards have it.
    async fn next_step(&self, stored: Option<ClusterId>) -> Option<(ClusterId, bool)> {
        let (shard, cluster) = (self.group.shard(), self.search.cluster());
        if let Some(id) = stored {
            let ids = self.search.survey().await.ids;
            return ids.iter().skip(1).all(|other| *other == cluster.id()).then_some((id, true));
        }
        if let Some(id) = cluster.pinned() {
            return Some((id, false));
        }
        if shard == FIRST_SHARD {
            // Other shards get their ID from this one, so a known ID stems from a predecessor.
            if cluster.id().is_none() {
                return Some((ClusterId::from_random(rand::random()), false));
            }
        } else {
            let survey = self.search.survey().await;
            // The ID stays forever, so one wrong address must not decide.
            let id = (*survey.ids.first()?).filter(|_| survey.has_majority[0])?;
            if !survey.in_all_shards {
                return cluster.id().is_none_or(|known| known == id).then_some((id, false));
            }
        }
        // A deposed leader may only have missed the entry with the ID.
        if self.group.barrier().await.is_ok() && self.group.reader().cluster_id().is_none() {
            self.obstacles.set(shard, FORMED_AGAIN);
        }
        None
    }
}
