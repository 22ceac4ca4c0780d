//! Takes groups: snapshots of several volumes at one instant. One attempt is a cut.
//!
//! [`nbd_model::cut::protocol`] has the rounds, and [`HostedShard::answer_cut`] is the part of each
//! leader. This file runs the requests of one node. [`leaders`] makes their calls, and [`failure`]
//! explains why one has failed.

mod failure;
mod leaders;

use std::sync::Arc;
use std::time::Duration;

use metrics::counter;
use nbd_model::VolumeId;
use nbd_model::cut::protocol::{self, NewGroup};
use nbd_replica_core::sessions::hosted::HostedShard;
use nbd_rpc::v1;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;
use tracing::info;

pub(crate) use self::failure::name_reserved;
pub(crate) use self::leaders::{CutCalls, Leaders, answer};

/// How long a request waits for earlier ones with one of its volumes. Longer ones wait for a shard
/// that this request may not need.
const TURN_WAIT: Duration = Duration::from_secs(2);

type GroupResult = Result<v1::CreateSnapshotGroupReply, Status>;

/// The channel closes when the request has ended.
type Progress = watch::Receiver<Option<GroupResult>>;

/// Runs the requests for groups that reach this node.
#[derive(Debug)]
pub(crate) struct Coordinator {
    leaders: Arc<Leaders>,
    running: Mutex<Vec<(NewGroup, Progress)>>,
}

impl Coordinator {
    pub(crate) fn new(leaders: Leaders) -> Self {
        Self { leaders: Arc::new(leaders), running: Mutex::default() }
    }

    /// Takes a group. Its volumes must be sorted. `is_level_rising` means that the cluster is so
    /// new that its shards still raise their format level.
    ///
    /// The work continues if the future is dropped, because an abandoned cut would delay writes.
    pub(crate) async fn take(
        &self,
        shard: &HostedShard,
        new: NewGroup,
        is_level_rising: bool,
    ) -> GroupResult {
        result_of(self.join_or_start(shard, new, is_level_rising)).await
    }

    fn join_or_start(&self, shard: &HostedShard, new: NewGroup, is_level_rising: bool) -> Progress {
        let mut running = self.running.lock();
        running.retain(|(_, it)| it.has_changed().is_ok() && it.borrow().is_none());
        // A retry with a cut of its own would discard the snapshots of the running one.
        if let Some((_, progress)) = running.iter().find(|(other, _)| is_retry(&new, other)) {
            return progress.clone();
        }
        let rivals = running.iter().filter(|(other, _)| overlap(&new, other));
        let rivals: Vec<_> = rivals.map(|(_, progress)| progress.clone()).collect();
        let (result, progress) = watch::channel(None);
        running.push((new.clone(), progress.clone()));
        let (leaders, stopping) = (Arc::clone(&self.leaders), shard.stopping.child_token());
        shard.hosting.shutdown.spawn(stopping.run_until_cancelled_owned(async move {
            // A volume has one hold at a time, so concurrent cuts could all fail.
            let turn = async {
                for rival in rivals {
                    let _ = result_of(rival).await;
                }
            };
            let _ = timeout(TURN_WAIT, turn).await;
            result.send_replace(Some(take_group(&leaders, &new, is_level_rising).await));
        }));
        progress
    }
}

async fn result_of(mut progress: Progress) -> GroupResult {
    let result = progress.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
    result.unwrap_or_else(|| Err(Status::unavailable("the node is stopping")))
}

fn ids(group: &NewGroup) -> impl Iterator<Item = VolumeId> {
    group.volumes.iter().map(|(volume, _)| *volume)
}

fn is_retry(new: &NewGroup, other: &NewGroup) -> bool {
    new.key.is_some()
        && (new.key, &new.name, &new.labels) == (other.key, &other.name, &other.labels)
        && ids(new).eq(ids(other))
}

fn overlap(new: &NewGroup, other: &NewGroup) -> bool {
    ids(new).any(|volume| ids(other).any(|it| it == volume))
}

async fn take_group(leaders: &Leaders, new: &NewGroup, is_level_rising: bool) -> GroupResult {
    let calls = CutCalls::new(leaders);
    let result = protocol::take_group(&calls, new).await;
    let mut seen = calls.into_seen();
    let passed = u64::from(result.as_ref().is_ok_and(|group| !group.is_repeated));
    let failed = (seen.cuts.len() as u64).saturating_sub(passed);
    counter!("snapshot_group_attempts_total", "result" => "passed").increment(passed);
    counter!("snapshot_group_attempts_total", "result" => "failed").increment(failed);
    let group = result.map_err(|it| failure::status(it, new, &seen, is_level_rising))?;
    let (attempts, repeated) = (group.attempts, group.is_repeated);
    if !repeated {
        let (name, volumes) = (&new.name, new.volumes.len());
        info!(group = %group.id, %name, volumes, attempts, "took a group of snapshots");
    }
    let snapshots = group.snapshots.iter().map(|(it, _)| seen.visible.remove(&it.id));
    let snapshots = snapshots.collect::<Option<_>>().ok_or_else(|| {
        Status::unavailable("a snapshot of the group was moved or deleted just now: ask again")
    })?;
    Ok(v1::CreateSnapshotGroupReply { group: group.id.get(), snapshots, repeated, attempts })
}
