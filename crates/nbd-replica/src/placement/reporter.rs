//! Tells the planner about this node's disk, its replicas and the shards that it leads.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use metrics::counter;
use nbd_model::cluster_map::spare_bytes_min;
use nbd_model::{ReplicaId, ShardId};
use nbd_placement::REPORT_INTERVAL;
use nbd_replica_core::disk::write_times::WriteTimes;
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::group::throttle::Throttle;
use nbd_rpc::identity::directory_to_bytes;
use nbd_rpc::v1::planner_client::PlannerClient;
use nbd_rpc::{v1, with_timeout};
use nbd_service::workers::run_blocking;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tracing::{debug, warn};

use super::PlannerService;
use super::copy_rate::CopyRate;
use super::wire::millis;
use crate::diagnostics::ProbeReads;
use crate::members::admin_service::{find_leader, has_caught_up};
use crate::members::join::RemovedShards;
use crate::registry::Replicas;
use crate::repair::resync::ChunkPeers;
use crate::usage::{Usage, UsageMeter};

/// Interval between checks for a change that the planner should hear of at once.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between the reports of a node that receives a copy.
const COPYING_INTERVAL: Duration = Duration::from_secs(1);

/// A leader that takes longer to accept a report has probably been replaced.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// A learner gives up on a node that is this full. The rest of the disk is for the node's voters.
const GIVE_UP_PERCENT: u64 = 90;

pub(crate) struct Reporter {
    pub(crate) service: PlannerService,
    pub(crate) replicas: Replicas,
    pub(crate) meter: UsageMeter,
    pub(crate) chunk_peers: Arc<ChunkPeers>,
    pub(crate) writes: Arc<WriteTimes>,
    pub(crate) reads: Arc<Mutex<ProbeReads>>,
    pub(crate) removed: RemovedShards,
    pub(crate) copy_rate: CopyRate,
    /// Paces the copies of this node.
    pub(crate) throttle: Arc<Throttle>,
}

/// The last report that the planner has accepted.
struct Accepted {
    at: Instant,
    digest: u64,
    /// The number of writes that each shard had taken on this node.
    writes: BTreeMap<ShardId, u64>,
    copying_neighbours: u32,
}

impl Reporter {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        // The voters' space needs its guard also while shard 0 does not answer.
        tokio::join!(self.keep_reporting(), self.guard_space());
    }

    async fn keep_reporting(&self) {
        let (writes, me) = (BTreeMap::new(), &self.service.identity.node);
        let mut last = Accepted { at: Instant::now(), digest: 0, writes, copying_neighbours: 0 };
        let mut copying_since = None;
        loop {
            let known = || self.service.live.map().filter(|map| map.nodes.contains_key(me));
            copying_since = self.is_copying().then(|| copying_since.unwrap_or_else(Instant::now));
            // Disks that begin together learn of each other only with their second report.
            let is_told = copying_since.is_some_and(|since| last.at >= since + COPYING_INTERVAL);
            if let Some(map) = known() {
                let neighbours = is_told.then_some(last.copying_neighbours);
                self.throttle.set_rate(self.copy_rate.share(&map, me, neighbours));
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            if known().is_none() {
                continue;
            }
            let digest = self.digest();
            // Only the reply tells a copying node that it must share the rate.
            let interval = if self.is_copying() { COPYING_INTERVAL } else { REPORT_INTERVAL };
            if digest != last.digest || last.at.elapsed() + CHECK_INTERVAL > interval {
                match self.report(&last, digest).await {
                    Ok(accepted) => last = accepted,
                    Err(status) => debug!(reason = nbd_rpc::reason(&status), "cannot report"),
                }
            }
        }
    }

    fn is_copying(&self) -> bool {
        self.replicas.all().iter().any(|replica| replica.resync.borrow().is_some())
    }

    /// All replicas share the disk, so the suspicion of one counts for the whole node.
    fn declines_leadership(&self) -> bool {
        let are_reads_slow = self.reads.lock().are_slow();
        are_reads_slow || self.replicas.all().iter().any(|it| it.group.status().is_disk_suspect)
    }

    /// Changes with the replicas of this node, their leaders and members, and the disk's state.
    fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.declines_leadership(), self.is_copying()).hash(&mut hasher);
        for replica in self.replicas.all() {
            let (group, members) = (&replica.group, replica.group.reader().membership());
            let route = group.route().borrow().clone();
            (group.shard(), route.term, route.serving).hash(&mut hasher);
            let lineage = group.reader().lineage();
            (lineage.splits().len(), lineage.running_split().is_some()).hash(&mut hasher);
            (members.voters(), members.learners(), group.reader().cordoned()).hash(&mut hasher);
        }
        hasher.finish()
    }

    async fn report(&self, last: &Accepted, digest: u64) -> Result<Accepted, Status> {
        let (identity, replicas) = (&self.service.identity, self.replicas.all());
        let usage = self.meter.measure(&replicas).await?;
        let mut report = v1::NodeReport {
            node: identity.node.to_string(),
            directory: directory_to_bytes(identity.directory),
            capacity_bytes: usage.capacity,
            free_bytes: usage.free,
            is_disk_hung: self.writes.pending() >= REPORT_INTERVAL,
            declines_leadership: self.declines_leadership(),
            is_copying: self.is_copying(),
            ..v1::NodeReport::default()
        };
        let mut writes = BTreeMap::new();
        for (replica, &(shard, bytes)) in replicas.iter().zip(&usage.replicas) {
            let copied = replica.resync.borrow().map_or(0, |progress| progress.bytes_done);
            // A new replica first frees the data of an earlier one, which can take many minutes.
            let emptied = if replica.group.reader().applied().0 == 0 { bytes } else { 0 };
            let pages = self.chunk_peers.pages_read(shard);
            let progress = copied + emptied + pages + followed(&replica.group);
            let has_stopped = self.removed.contains(shard);
            report.replicas.push(v1::ReplicaUsage { shard: shard.0, bytes, progress, has_stopped });
            let total = replica.hosted.attached.totals(|_| true).total.writes;
            writes.insert(shard, total);
            let part_min = split_part_min(bytes, usage.capacity);
            if let Some(led) = self.describe(&replica.group, part_min).await {
                let new = total.saturating_sub(last.writes.get(&shard).copied().unwrap_or(0));
                let writes_per_second = new * 1000 / millis(last.at.elapsed()).max(1);
                report.led.push(v1::LedShard { bytes, writes_per_second, ..led });
            }
        }
        let send = |channel, to| {
            let report = v1::NodeReport { to: Some(to), ..report.clone() };
            async { PlannerClient::new(channel).report(with_timeout(REPORT_TIMEOUT, report)).await }
        };
        let v1::ReportReply { copying_neighbours } =
            self.service.editor.call_leader(send).await?.into_inner();
        Ok(Accepted { at: Instant::now(), digest, writes, copying_neighbours })
    }

    /// Returns `None` unless this node leads the shard.
    async fn describe(&self, group: &GroupHandle, part_min: u64) -> Option<v1::LedShard> {
        // A group without the ID has formed again on empty disks. The map must not follow it.
        if group.reader().cluster_id().is_none() || !group.route().borrow().serving {
            return None;
        }
        let status = group.details().await.ok().filter(|status| status.serving)?;
        let (reader, silences) = (group.reader(), group.silences().observe(&status));
        let (replacements, planned) = (reader.replacements(), reader.running_move());
        // The members can change between these reads. The next report follows at once then.
        let formation = reader.formation().filter(|it| it.membership == status.membership)?;
        let node_of = |id| Some(formation.replicas.iter().find(|it| it.id == id)?.node.to_string());
        let member = |id: ReplicaId| {
            Some(v1::LedMember {
                replica: id.get(),
                node: node_of(id)?,
                is_voter: status.membership.is_voter(id),
                has_caught_up: id == formation.replica || has_caught_up(&status, id),
                silent_ms: silences.get(&id).copied().map(millis),
            })
        };
        let running = |(old, new): (ReplicaId, ReplicaId)| {
            Some(v1::RunningMove {
                old: old.get(),
                new: new.get(),
                from: node_of(old)?,
                to: node_of(new)?,
                reason: planned.filter(|step| step.new == new).map_or(0, |step| step.reason as i32),
                is_outpaced: group.write_throttle().is_outpaced(new),
            })
        };
        let copy = reader.clone();
        let can_split = self.service.live.follows_map()
            && run_blocking(move || {
                copy.check_settled().is_ok() && copy.stored().smaller_part_bytes() >= Some(part_min)
            })
            .await;
        // A recovered shard 0 can have lost the split of this shard, and so can its parent.
        let splits = formation.lineage.splits().iter().map(|split| split.origin);
        let origins = formation.lineage.origin().into_iter().chain(splits);
        let cluster = self.service.live.current();
        let preferred = cluster.preferred_leaders(group.shard()).iter();
        Some(v1::LedShard {
            shard: group.shard().0,
            term: status.term.0,
            applied: status.applied.0,
            members: status.membership.all().filter_map(member).collect(),
            moves: replacements.into_iter().filter_map(running).collect(),
            cordoned: reader.cordoned().iter().map(ToString::to_string).collect(),
            preferred_leaders: preferred.map(ToString::to_string).collect(),
            splits: origins.map(Into::into).collect(),
            is_splitting: formation.lineage.running_split().is_some(),
            can_split,
            ..v1::LedShard::default()
        })
    }

    /// Cancels the moves to this node once it is nearly full. Thin volumes grow during a copy, so
    /// the room at its start proves nothing.
    async fn guard_space(&self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let replicas = self.replicas.all();
            for replica in &replicas {
                let group = &replica.group;
                if self.service.live.follows_map()
                    && let Some(me) = group.reader().formation()
                    && me.membership.learners().contains(&me.replica)
                    && let Ok(usage) = self.meter.measure(&replicas).await
                    && usage.exceeds(GIVE_UP_PERCENT, 0)
                    && self.give_up(group, me.replica, &usage).await.is_ok()
                {
                    warn!(shard = %group.shard(), "move cancelled: this node is nearly full");
                    let labels = [("action", "cancel"), ("reason", "full")];
                    counter!("placement_actions_total", &labels).increment(1);
                }
            }
        }
    }

    async fn give_up(
        &self,
        group: &GroupHandle,
        learner: ReplicaId,
        usage: &Usage,
    ) -> Result<(), Status> {
        let leader = self.service.admin(&find_leader(group).await?.node)?;
        let unless_urgent = usage.free >= spare_bytes_min(usage.capacity) / 2;
        self.service.cancel(leader, group.shard(), learner, unless_urgent).await
    }
}

/// The entries that a voter has applied. For the new replica of a move, they count only while it is
/// far behind, because it can follow the log for ever without finishing.
fn followed(group: &GroupHandle) -> u64 {
    let (status, reader) = (group.status(), group.reader());
    let me = reader.formation().map(|it| it.replica);
    let is_new = reader.replacements().values().any(|new| Some(*new) == me);
    if status.voter && !is_new { status.applied.0 } else { group.standing().replayed().0 }
}

/// The least bytes on each side of a planned split. Shards never merge, so a side must be a good
/// part of its shard, or of a disk.
fn split_part_min(shard_bytes: u64, capacity: u64) -> u64 {
    (shard_bytes / 5).min((capacity / 16).max(64 << 20))
}
