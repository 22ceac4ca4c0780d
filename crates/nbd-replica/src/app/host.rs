//! The task that adds replicas while the node runs: those that a leader asks for, and those that
//! the map lists. It handles one at a time, so no two additions race.

use std::collections::BTreeMap;
use std::time::Duration;

use metrics::counter;
use nbd_model::cluster_map::NODE_REPLICAS_MAX;
use nbd_model::{ShardId, ShardOrigin};
use nbd_planted::{Fault, is_planted};
use nbd_replica_core::disk::checkpoint_thread::{EmptyShard, JobError};
use nbd_replica_core::group::handle::GroupHandle;
use nbd_store::{FormError, RecoveredShard};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tonic::Status;
use tracing::{info, warn};

use super::shards::{Birth, ShardStarter};
use crate::members::admin_service::may_have_data;
use crate::members::formation::only_joins;
use crate::members::invitation::{HostOrder, NewReplica};

/// Interval between comparisons of the replicas with the map.
const MAP_INTERVAL: Duration = Duration::from_secs(1);

/// The map lists a deleted replica for a few seconds more, which must not bring the replica back.
/// Also the pause after a failed addition.
const MAP_LAG_MAX: Duration = Duration::from_secs(30);

/// The deletion of a replica without data takes less.
const DELETION_MAX: Duration = Duration::from_secs(3);

const DELETION_POLL: Duration = Duration::from_millis(100);

impl ShardStarter {
    /// Runs until the shutdown begins.
    pub(super) async fn host(self, mut orders: mpsc::Receiver<HostOrder>) {
        let mut ticks = tokio::time::interval(MAP_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut seen = BTreeMap::new();
        let work = async {
            loop {
                tokio::select! {
                    Some(HostOrder { replica, reply }) = orders.recv() => {
                        let _ = reply.send(self.carry_out(replica).await);
                    }
                    _ = ticks.tick() => self.follow_map(&mut seen).await,
                }
            }
        };
        tokio::select! {
            () = work => {}
            () = self.shutdown.started() => {}
            () = self.stop_groups.cancelled() => {}
        }
    }

    /// Starts the replicas that splits create, until the shutdown begins.
    pub(super) async fn start_new_shards(self, mut shards: mpsc::Receiver<RecoveredShard>) {
        loop {
            let new = tokio::select! {
                biased;
                () = self.shutdown.started() => return,
                () = self.stop_groups.cancelled() => return,
                new = shards.recv() => new,
            };
            let Some(new) = new else { return };
            let parent = new.reader.lineage().origin().map(|origin| origin.parent);
            let parent = parent.and_then(|parent| self.services.replicas().get(parent));
            // In a copy, and after an ended or a lost split, it needs the checks of a restart.
            let parent = if self.services.may_be_copy(new.shard).await { None } else { parent };
            let running = |parent: &GroupHandle| {
                parent.reader().lineage().running_split().map(|split| split.origin.shard)
            };
            let birth = match parent.filter(|parent| running(&parent.group) == Some(new.shard)) {
                Some(parent) => Birth::Split { has_led: parent.group.route().borrow().serving },
                None => Birth::Earlier,
            };
            info!(shard = %new.shard, reason = "a split has created it", "replica added");
            counter!("replicas_added_total").increment(1);
            self.start(vec![new], birth);
        }
    }

    fn awaits_split(&self, shard: ShardId) -> bool {
        let origin = self.config.live.current().shard_map().origins().get(&shard).copied();
        let is_ancestor = |group: &GroupHandle, origin: ShardOrigin| {
            let reader = group.reader();
            let has_range = reader.lineage().hashes(group.shard()).overlaps(&origin.into());
            group.shard() != shard
                && reader.formation().is_some()
                && (has_range || reader.has_unstored_split())
        };
        origin.is_some_and(|origin| {
            self.services.replicas().groups().iter().any(|it| is_ancestor(it, origin))
        }) && !is_planted(Fault::TwoOwners)
    }

    async fn carry_out(&self, replica: NewReplica) -> Result<(), Status> {
        match replica {
            NewReplica::Joining(shard, contacts) => self.invite(shard, contacts).await,
            NewReplica::First(shard) => self.form_anew(*shard).await,
        }
    }

    /// Replaces a replica that only waits for the lost group.
    async fn form_anew(&self, empty: EmptyShard) -> Result<(), Status> {
        let (shard, replicas, began) = (empty.shard, self.services.replicas(), Instant::now());
        if let Some(old) = replicas.get(shard).filter(|it| !may_have_data(it.group.reader())) {
            old.group.ended().cancel();
        }
        let formed = loop {
            match self.space.checkpoints.form_anew(empty.clone()).await {
                Ok(formed) => break formed,
                Err(JobError::Refused(FormError::Occupied)) if began.elapsed() < DELETION_MAX => {
                    tokio::time::sleep(DELETION_POLL).await;
                }
                Err(error) => return Err(Status::unavailable(format!("{error}: try again"))),
            }
        };
        warn!(%shard, "an operator has given up the volumes of the shard: it begins empty here");
        counter!("replicas_added_total").increment(1);
        self.start(vec![formed], Birth::Earlier);
        Ok(())
    }

    async fn invite(&self, shard: ShardId, contacts: Vec<String>) -> Result<(), Status> {
        let replicas = self.services.replicas();
        if replicas.get(shard).is_none() {
            self.add(shard, "its leader has asked for one").await?;
        }
        let is_invited =
            replicas.get(shard).is_some_and(|it| it.invitation.renew(&it.group, contacts));
        if is_invited { Ok(()) } else { Err(self.still_deleting(shard)) }
    }

    /// Adds what the map lists. `seen` has the time at which each shard was last hosted or tried.
    async fn follow_map(&self, seen: &mut BTreeMap<ShardId, Instant>) {
        if !self.config.live.follows_map() {
            return;
        }
        let (live, node) = (&self.config.live, &self.config.node);
        let forms_again = is_planted(Fault::FoundersFormAgain) && !only_joins(live, node);
        let cluster = if forms_again { live.file() } else { live.current() };
        let listed: Vec<_> = cluster.shards_of(node).collect();
        seen.retain(|_, at| at.elapsed() < MAP_LAG_MAX);
        for replica in self.services.replicas().all() {
            let group = &replica.group;
            seen.insert(group.shard(), Instant::now());
            if is_planted(Fault::DeleteByMap)
                && group.status().voter
                && !listed.contains(&group.shard())
            {
                group.ended().cancel();
            }
        }
        for shard in listed {
            // A replica here may be about to create the shard itself.
            if self.awaits_split(shard) {
                continue;
            }
            if !seen.contains_key(&shard)
                && let Err(refusal) = self.add(shard, "the map lists one").await
            {
                warn!(%shard, reason = refusal.message(), "cannot add a replica of the map");
            }
            seen.entry(shard).or_insert_with(Instant::now);
        }
    }

    async fn add(&self, shard: ShardId, reason: &str) -> Result<(), Status> {
        let node = &self.config.node;
        if self.services.replicas().len() >= NODE_REPLICAS_MAX {
            return Err(Status::failed_precondition(format!(
                "node {node} has its limit of {NODE_REPLICAS_MAX} replicas: choose another node"
            )));
        }
        let origin = self.config.live.current().shard_map().origins().get(&shard).copied();
        let added =
            self.space.checkpoints.add(shard, origin).await.map_err(|error| match error {
                JobError::Refused(FormError::Occupied) => self.still_deleting(shard),
                JobError::Refused(FormError::Overlaps(old))
                    if self.services.removed().contains(old) =>
                {
                    Status::unavailable(format!(
                        "node {node} keeps old volumes of shard {shard} in its replica of shard \
                         {old}: `nbdctl shard add {old} {node}` deletes them"
                    ))
                }
                JobError::Refused(error @ FormError::Overlaps(_)) => Status::unavailable(format!(
                    "node {node} cannot add shard {shard} yet: {error}"
                )),
                JobError::Stopped => Status::unavailable(format!("node {node} is stopping")),
                JobError::Refused(error) => Status::failed_precondition(format!(
                    "node {node} cannot add shard {shard}: {error}"
                )),
            })?;
        info!(%shard, reason, "replica added");
        counter!("replicas_added_total").increment(1);
        self.start(vec![added], Birth::Earlier);
        Ok(())
    }

    fn still_deleting(&self, shard: ShardId) -> Status {
        let node = &self.config.node;
        Status::unavailable(format!(
            "node {node} is deleting its earlier replica of shard {shard}: try again later"
        ))
    }
}
