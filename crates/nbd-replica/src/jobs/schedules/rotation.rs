//! Takes the snapshots that are due, and deletes the expired ones.

use std::collections::BTreeMap;
use std::time::Duration;

use metrics::{Counter, counter};
use nbd_front::{RunError, unix_time_ms};
use nbd_model::limits::{SNAPSHOT_VOLUMES_MAX, SNAPSHOTS_MAX, SNAPSHOTS_PER_VOLUME_MAX};
use nbd_model::{
    Labels, NewSnapshot, Outcome, Periods, Schedule, TimeSlot, VolumeId, encode_automatic_snapshot,
};
use nbd_replica_core::sessions::hosted::{HostedShard, ScheduleFailure};
use tokio::time::Instant;
use tracing::{debug, warn};

use super::plan;
use super::{CHECK_INTERVAL, delete_unused, deletion_counter, is_serving};

/// Delay before another attempt to take or delete a snapshot.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Carries out the schedules of one shard.
pub(super) struct Rotation<'a> {
    shard: &'a HostedShard,
    /// The last visit of each volume. Within a time slot, a check thus costs one look-up a volume.
    visits: BTreeMap<VolumeId, Visit>,
    /// The volumes that got no snapshot in the running check, and why.
    failures: Vec<(VolumeId, ScheduleFailure)>,
    taken: Counter,
    deleted: Counter,
    failed: Counter,
}

#[derive(Debug, Clone, Copy)]
struct Visit {
    schedule: Schedule,
    slot: TimeSlot,
    /// Set while the snapshot is missing, or an expired one is in use.
    retry_at: Option<Instant>,
}

impl<'a> Rotation<'a> {
    pub(super) fn new(shard: &'a HostedShard) -> Self {
        let label = shard.group.shard().to_string();
        Self {
            shard,
            visits: BTreeMap::new(),
            failures: Vec::new(),
            taken: counter!("snapshots_automatic_taken_total", "shard" => label.clone()),
            deleted: deletion_counter(shard, "retention"),
            failed: counter!("snapshots_automatic_failed_total", "shard" => label),
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if !is_serving(self.shard) || self.check().await.is_err() {
                self.visits.clear();
                self.shard.due.retain(|_| false);
            }
            self.report_failures();
        }
    }

    /// Checks all volumes, in pages that fit into one command.
    async fn check(&mut self) -> Result<(), RunError> {
        let (reader, mut after) = (self.shard.group.reader(), VolumeId(0));
        let mut scheduled = Vec::new();
        loop {
            let (page, _) = reader.schedules_after(after, SNAPSHOT_VOLUMES_MAX);
            let Some(&(last, _)) = page.last() else { break };
            self.check_page(&page).await?;
            scheduled.extend(page.into_iter().map(|(volume, _)| volume));
            after = last;
            tokio::task::coop::consume_budget().await;
        }
        self.shard.due.retain(|volume| scheduled.binary_search(volume).is_ok());
        if self.visits.len() > scheduled.len() {
            self.visits.retain(|volume, _| scheduled.binary_search(volume).is_ok());
        }
        Ok(())
    }

    async fn check_page(&mut self, page: &[(VolumeId, Schedule)]) -> Result<(), RunError> {
        let (reader, now_ms) = (self.shard.group.reader(), unix_time_ms());
        let open = self.open_visits(page, Periods::at(now_ms));
        let mut due: BTreeMap<TimeSlot, Vec<VolumeId>> = BTreeMap::new();
        for &(volume, Visit { schedule, slot, .. }) in &open {
            if plan::is_due(schedule, slot, &reader.snapshots_of(volume)) {
                self.shard.due.begin(volume);
                due.entry(slot).or_default().push(volume);
            }
        }
        let failed_before = self.failures.len();
        for (slot, volumes) in due {
            self.take(slot, volumes, now_ms).await?;
        }
        let failures = BTreeMap::from_iter(self.failures[failed_before..].iter().copied());
        // The deletions can take minutes. A snapshot that exists must not look overdue meanwhile.
        for (volume, _) in &open {
            self.shard.due.end(*volume, failures.get(volume).copied());
        }
        for (volume, visit) in open {
            let is_done = self.delete_expired(volume).await? && !failures.contains_key(&volume);
            let retry_at = (!is_done).then(|| Instant::now() + RETRY_DELAY);
            self.visits.insert(volume, Visit { retry_at, ..visit });
        }
        Ok(())
    }

    /// The volumes that have a new slot, a new schedule, or work left over.
    fn open_visits(&self, page: &[(VolumeId, Schedule)], at: Periods) -> Vec<(VolumeId, Visit)> {
        let now = Instant::now();
        let open = |&(volume, schedule): &(VolumeId, Schedule)| {
            let slot = at.slot(schedule)?;
            let is_done = self.visits.get(&volume).is_some_and(|last| {
                (last.schedule, last.slot) == (schedule, slot)
                    && last.retry_at.is_none_or(|retry_at| now < retry_at)
            });
            (!is_done).then_some((volume, Visit { schedule, slot, retry_at: None }))
        };
        page.iter().filter_map(open).collect()
    }

    async fn take(
        &mut self,
        slot: TimeSlot,
        mut volumes: Vec<VolumeId>,
        now_ms: u64,
    ) -> Result<(), RunError> {
        let reader = self.shard.group.reader();
        let mut count = reader.snapshot_count();
        volumes.retain(|&volume| {
            let failure = if count >= SNAPSHOTS_MAX {
                ScheduleFailure::ShardLimit
            } else if reader.snapshots_of(volume).len() >= SNAPSHOTS_PER_VOLUME_MAX {
                ScheduleFailure::VolumeLimit
            } else if reader.has_too_many_layers(volume) {
                ScheduleFailure::Checkpoint
            } else {
                count += 1;
                return true;
            };
            self.failures.push((volume, failure));
            false
        });
        if volumes.len() > 1 && self.propose(slot, &volumes, now_ms).await? {
            return Ok(());
        }
        // A command takes all its snapshots or none. One volume must not cost the others theirs.
        for volume in volumes {
            if !self.propose(slot, &[volume], now_ms).await? && reader.volume(volume).is_some() {
                self.failures.push((volume, ScheduleFailure::Rejected));
            }
        }
        Ok(())
    }

    /// Returns whether the snapshots were taken.
    async fn propose(
        &self,
        slot: TimeSlot,
        volumes: &[VolumeId],
        now_ms: u64,
    ) -> Result<bool, RunError> {
        let (name, labels) = (&slot.name(), &Labels::new());
        let new = NewSnapshot { volumes, name, labels, key: None, now_ms };
        let command = encode_automatic_snapshot(&new).expect("the name and the page are valid");
        match self.shard.run_snapshot_command(volumes, command).await? {
            Outcome::SnapshotsCreated(taken) => {
                self.taken.increment(taken.len() as u64);
                Ok(true)
            }
            outcome => {
                debug!(?volumes, name, ?outcome, "automatic snapshots were not taken");
                Ok(false)
            }
        }
    }

    /// Returns whether no expired snapshot remains.
    async fn delete_expired(&self, volume: VolumeId) -> Result<bool, RunError> {
        let reader = self.shard.group.reader();
        // The user may have changed the schedule while this check waited for the log.
        let schedule = reader.volume(volume).map_or(Schedule::NONE, |info| info.schedule);
        let mut is_done = true;
        for snapshot in plan::expired(schedule, &reader.snapshots_of(volume)) {
            let is_deleted = delete_unused(self.shard, snapshot).await?;
            self.deleted.increment(is_deleted.into());
            is_done &= is_deleted;
        }
        Ok(is_done)
    }

    /// Writes one line, however many volumes are affected.
    fn report_failures(&mut self) {
        let failures = std::mem::take(&mut self.failures);
        let Some((volume, reason)) = failures.first() else { return };
        self.failed.increment(failures.len() as u64);
        let first = self.shard.group.reader().volume(*volume).map(|info| info.name);
        warn!(
            shard = %self.shard.group.shard(), volumes = failures.len(),
            first = first.as_deref(), %reason, "cannot take automatic snapshots"
        );
    }
}
