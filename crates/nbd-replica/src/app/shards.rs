//! Turns recovered shards into running groups, and deletes the replicas that end.

use std::sync::Arc;
use std::time::Duration;

use metrics::counter;
use nbd_consensus::{GroupConfig, limits};
use nbd_front::{ClusterAccess, ServedShards, ShardBudgets, end_earlier_sessions};
use nbd_log::log::LogReader;
use nbd_model::{Formation, LogIndex, SessionId, ShardId};
use nbd_replica_core::disk::checkpoint_thread::JobError;
use nbd_replica_core::disk::failure::Failure;
use nbd_replica_core::disk::log_thread::LogHandle;
use nbd_replica_core::disk::space::NodeSpace;
use nbd_replica_core::group::fetch::LogFetcher;
use nbd_replica_core::group::handle::{self, GroupMailbox};
use nbd_replica_core::group::resync::{self, ResyncHandle};
use nbd_replica_core::group::stalls::Stalls;
use nbd_replica_core::group::task::{GroupParts, GroupTask, Renewal};
use nbd_replica_core::sessions::hosted::{HostedShard, HostingContext, end_attachments};
use nbd_replica_core::sessions::leader_search;
use nbd_service::Shutdown;
use nbd_service::tasks;
use nbd_service::trace::Tracer;
use nbd_shard::ShardReplica;
use nbd_store::{CheckpointError, FormError, RecoveredShard, ScrubFile};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, error, info, warn};

use super::StartError;
use super::services::Services;
use crate::config::{Config, RAFT_TICK};
use crate::gauges;
use crate::http::ShardProbe;
use crate::jobs;
use crate::members::formation::FormationError;
use crate::members::invitation::Invitation;
use crate::members::restart_turns::RestartTurns;
use crate::members::waker::ControllerWaker;
use crate::registry::HostedReplica;
use crate::repair::resync::ResyncDriver;

/// Delay between attempts to empty or delete a shard on a full disk.
const RESET_PAUSE: Duration = Duration::from_secs(1);

/// How a replica has come to exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Birth {
    /// It is not formed yet, or its group may have run without it.
    Earlier,
    /// A split has created it just now. So it has promised nothing, and its clients are waiting.
    Split { has_led: bool },
}

/// Starts the node's shards.
#[derive(Clone)]
pub(super) struct ShardStarter {
    pub(super) config: Config,
    pub(super) log: LogHandle,
    pub(super) log_reader: LogReader,
    pub(super) services: Services,
    pub(super) failure: Failure,
    pub(super) abandon: CancellationToken,
    pub(super) shutdown: Shutdown,
    pub(super) tracer: Tracer,
    pub(super) space: NodeSpace,
    pub(super) stalls: Stalls,
    pub(super) tick_epoch: tokio::time::Instant,
    pub(super) scrub_file: ScrubFile,
    pub(super) hosting: Arc<HostingContext>,
    pub(super) access: Arc<ClusterAccess>,
    /// The shards of the node's own front end.
    pub(super) served: ServedShards,
    pub(super) relay_budgets: ShardBudgets,
    pub(super) groups: TaskTracker,
    pub(super) stop_groups: CancellationToken,
}

impl ShardStarter {
    /// Registers replicas, and starts their tasks. A group starts as soon as its shard is formed.
    pub(super) fn start(&self, shards: Vec<RecoveredShard>, birth: Birth) {
        let mut groups = Vec::new();
        for shard in shards {
            // The group only reports when it needs fewer entries, and the log keeps none by itself.
            self.log.retain(shard.shard, shard.raft.compacted.0);
            let own = Self { services: self.services.for_replica(), ..self.clone() };
            let (replica, mailbox, resync) = own.register(&shard);
            groups.push(async move {
                own.run((shard, birth), &replica, mailbox, resync).await;
                if replica.group.ended().is_cancelled() {
                    own.shutdown.token().run_until_cancelled(own.delete(&replica)).await;
                }
            });
        }
        // The limits of a group depend on the number of all replicas.
        for group in groups {
            tasks::spawn(self.groups.track_future(group));
        }
    }

    /// Makes a replica known to the node's services, and starts its background tasks.
    fn register(
        &self,
        recovered: &RecoveredShard,
    ) -> (Arc<HostedReplica>, GroupMailbox, ResyncHandle) {
        let Self { config, services, shutdown, access, .. } = self;
        let shard = recovered.shard;
        let (group, keeper, mailbox) =
            handle::mailbox(recovered.reader.clone(), config.tuning.pass_bytes_max());
        let stopped = self.stop_groups.clone().cancelled_owned();
        services.spawn_until_stop(async move {
            stopped.await;
            drop(keeper);
        });
        let group = leader_search::start(
            group,
            &access.cluster,
            &services.addresses(),
            &config.node,
            self.stop_groups.clone(),
        );
        let (resync, inbox) = resync::inbox();
        let driver = ResyncDriver::new(services.resync_parts(group.clone()), inbox);
        let hosted = HostedShard::new(group.clone(), Arc::clone(&self.hosting));
        let client = hosted.client(Arc::clone(access));
        let probe =
            ShardProbe::new(client.clone(), group.clone(), driver.progress(), services.removed());
        let replica = Arc::new(HostedReplica {
            group,
            hosted,
            resync: driver.progress(),
            founders: services.founders(shard),
            invitation: Invitation::default(),
            controller: ControllerWaker::default(),
            turns: RestartTurns::default(),
            relay_budget: self.relay_budgets.of(shard),
            probe: Arc::new(probe),
        });
        services.replicas().insert(Arc::clone(&replica));
        self.served.insert(client.clone());
        services.spawn(driver.run());
        services.maintain(&replica);
        services.spawn_until_stop(end_earlier_sessions(client));
        jobs::start(&replica.hosted, services.job_parts(config));
        shutdown.spawn(end_attachments(replica.hosted.clone()));
        (replica, mailbox, resync)
    }

    /// Forms the shard if necessary, then runs its group until the node stops. If the group removes
    /// the replica and readmits the node, a new replica continues.
    async fn run(
        &self,
        (recovered, mut birth): (RecoveredShard, Birth),
        replica: &HostedReplica,
        mailbox: GroupMailbox,
        resync: ResyncHandle,
    ) {
        let (shard, handle) = (recovered.shard, &replica.group);
        let was_formed = recovered.formation.is_some() && birth == Birth::Earlier;
        let Config { live, node, .. } = &self.config;
        let formed = tokio::select! {
            formed = self.services.form(replica) => formed,
            // An unformed replica has acknowledged nothing, so it can stop at once.
            () = replica.invitation.expire(handle, live, node) => return,
            () = handle.ended().cancelled() => return,
            () = self.shutdown.started() => return,
        };
        let formation = match formed {
            Ok(formation) => formation,
            Err(FormationError::Stopped) => return,
            Err(error) => {
                self.failure.set_error(&format!("cannot form shard {shard}"), &error);
                return;
            }
        };
        tokio::select! {
            () = self.services.watch_supersession(handle, was_formed) => {}
            () = self.shutdown.started() => return,
        }
        let mut next = Some((recovered, formation, mailbox));
        let mut was_formed = was_formed;
        while let Some((recovered, formation, mailbox)) = next.take() {
            let is_copy = was_formed && handle.standing().is_unchecked_copy();
            let parts = self.parts(recovered, &formation, was_formed, is_copy, resync.clone());
            let parts = match parts {
                Ok(parts) => GroupParts {
                    inherits_leadership: birth == Birth::Split { has_led: true },
                    ..parts
                },
                Err(error) => {
                    error!(%shard, %error, "cannot start the group");
                    self.failure.set(format!("{error}"));
                    return;
                }
            };
            if let Some(renewal) = GroupTask::new(parts, handle.clone(), mailbox).run().await {
                next = self.renew(shard, renewal).await;
                handle.standing().forget_conflicts();
                (was_formed, birth) = (false, Birth::Earlier);
            }
        }
    }

    /// Ends the tasks of a replica whose group has stopped, and deletes its data. If the node stops
    /// first, its next start decides again.
    async fn delete(&self, replica: &HostedReplica) {
        if self.failure.is_set() || self.stop_groups.is_cancelled() {
            // The group has not waited for its log writes.
            return;
        }
        let (services, shard) = (&self.services, replica.group.shard());
        let id = replica.group.reader().formation().map(|me| me.replica.get());
        self.served.remove(shard);
        replica.hosted.stopping.cancel();
        services.stop_tasks().await;
        services.replicas().remove(shard);
        services.transport().remove_shard(shard);
        services.removed().remove(shard);
        services.obstacles().clear(shard);
        self.log.set_lagging(shard, false);
        gauges::reset(shard);
        // The store accepts a new replica of the shard only after this last step.
        while let Err(error) = self.space.checkpoints.delete(shard).await {
            warn!(%shard, %error, "cannot delete the replica");
            if !matches!(error, JobError::Refused(FormError::Store(CheckpointError::NoSpace))) {
                return;
            }
            tokio::time::sleep(RESET_PAUSE).await;
        }
        let reason = if id.is_some() { "removed" } else { "never_joined" };
        info!(%shard, replica = id, reason, "replica deleted");
        counter!("replicas_deleted_total", "reason" => reason).increment(1);
    }

    /// Empties the shard for the new replica that the group has admitted. Returns `None` if the
    /// node stops.
    async fn renew(
        &self,
        shard: ShardId,
        renewal: Renewal,
    ) -> Option<(RecoveredShard, Formation, GroupMailbox)> {
        let Renewal { formation, mut mailbox } = renewal;
        let replica = formation.replica;
        info!(%shard, %replica, "emptying the shard: its old replica was removed from the group");
        let recovered = loop {
            let reset = tokio::select! {
                reset = self.services.reset(shard, formation.clone()) => reset,
                // The node joins again after its next start.
                () = self.shutdown.started() => return None,
            };
            match reset {
                Ok(recovered) => break recovered,
                Err(JobError::Stopped) => return None,
                Err(JobError::Refused(
                    error @ (FormError::Store(CheckpointError::NoSpace) | FormError::Overlaps(_)),
                )) => {
                    warn!(%shard, %error, retry_in = ?RESET_PAUSE, "cannot empty the shard yet");
                    tokio::select! {
                        () = tokio::time::sleep(RESET_PAUSE) => {}
                        () = self.shutdown.started() => return None,
                    }
                }
                Err(JobError::Refused(error)) => {
                    self.failure.set_error(&format!("cannot empty shard {shard}"), &error);
                    return None;
                }
            }
        };
        mailbox.discard_control_events();
        self.log.retain(shard, LogIndex::ZERO);
        Some((recovered, formation, mailbox))
    }

    fn parts(
        &self,
        recovered: RecoveredShard,
        formation: &Formation,
        was_formed: bool,
        is_copy: bool,
        resync: ResyncHandle,
    ) -> Result<GroupParts, StartError> {
        let RecoveredShard { shard, writer, reader, mut raft, .. } = recovered;
        let replica_id = formation.replica;
        if !was_formed {
            raft.membership = formation.membership.clone();
        }
        // These are the voters of the last checkpoint. If the log holds later membership changes,
        // the group does not campaign as a sole voter, whatever this flag says.
        let voters = raft.membership.voters();
        let sole_voter = voters.len() == 1 && voters.contains(&replica_id);
        let mut settings = GroupConfig::new(shard, replica_id);
        settings.read_mode = self.config.tuning.read_mode.into();
        settings.verify_payload = nbd_model::verify_entry;
        settings.tick = RAFT_TICK;
        settings.restarted = was_formed;
        settings.is_copy = is_copy;
        let log_bytes_max = self.config.tuning.log_bytes_max.bytes();
        let replicas = self.services.replicas().clone();
        let uncommitted_bytes_max =
            Box::new(move || uncommitted_bytes_max(log_bytes_max, replicas.len()));
        let retention = self.config.tuning.log_retention_bytes.bytes().min(log_bytes_max / 4);
        if raft.applied == LogIndex::ZERO && was_formed && raft.kept.is_empty() {
            debug!(%shard, "formed shard has an empty log");
        }
        let mut replica = ShardReplica::new(settings, writer, raft, retention)
            .map_err(|source| StartError::Group { shard, source })?
            .with_nonce(SessionId(rand::random()));
        replica.limit_uncommitted(uncommitted_bytes_max());
        Ok(GroupParts {
            replica_id,
            replica,
            reader,
            log: self.log.clone(),
            fetcher: LogFetcher::new(self.log_reader.clone())
                .with_throttle(self.services.throttle()),
            addresses: self.services.addresses(),
            transport: self.services.transport(),
            resync,
            failure: self.failure.clone(),
            tick: RAFT_TICK,
            tick_epoch: self.tick_epoch,
            sole_voter,
            inherits_leadership: false,
            abandon: self.abandon.clone(),
            tracer: self.tracer.clone(),
            space: self.space.clone(),
            uncommitted_bytes_max,
            stalls: self.stalls.clone(),
        })
    }
}

/// Limits the uncommitted entries of a shard, so that all shards together fill at most a quarter of
/// the log. No checkpoint can free uncommitted entries. If they filled the log, the writes that
/// commit them would not fit.
fn uncommitted_bytes_max(log_bytes_max: u64, shards: usize) -> usize {
    let share = log_bytes_max / 4 / shards.max(1) as u64;
    let share = usize::try_from(share).unwrap_or(usize::MAX);
    share.clamp(limits::ENTRY_BYTES_MAX, limits::UNCOMMITTED_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn uncommitted_entries_cannot_fill_the_log() {
        for (log, shards, expected) in [
            (1024, 1, 64),
            (1024, 64, 4),
            (128, 4, 8),
            // One entry must always fit.
            (16, 64, 2),
        ] {
            let bytes = uncommitted_bytes_max(log << 20, shards);
            assert_eq!(bytes, expected * MIB, "{log} MiB, {shards} shards");
        }
    }
}
