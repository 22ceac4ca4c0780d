//! A leader's part in a cut, which takes snapshots of several volumes at one instant.
//!
//! Writes are held from the take until the check is proposed. Every wait that can be long
//! therefore belongs to the round before the take.

use std::time::Duration;

use metrics::counter;
use nbd_front::RunError;
use nbd_model::cut::{Call, CutId, CutState, HOLD_MAX, Reply, TakeCut};
use nbd_model::{Outcome, Rejection, VolumeId};
use nbd_planted::{Fault, is_planted};
use nbd_service::tasks;
use tokio::time::{sleep, timeout};

use super::{Admitted, HostedShard};

/// How often a cut looks whether another one still holds its volumes. A hold lasts about a commit.
const HOLD_POLL: Duration = Duration::from_millis(5);

/// Why a leader has no reply to a call of a cut.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CutError {
    #[error("the disk of a replica is full")]
    NoSpace,
    #[error(transparent)]
    Leader(#[from] RunError),
}

impl HostedShard {
    /// Executes one call of a cut. Dropping the future is safe, but the call may still take effect.
    pub async fn answer_cut(&self, call: &Call) -> Result<Reply, CutError> {
        if self.lacks_split() {
            return Err(RunError::NotLeader.into());
        }
        let outcome = match call {
            Call::Ask(take) => return self.prepare_cut(take).await,
            Call::LookUp(cut, volumes) => return Ok(self.look_up_cut(*cut, volumes).await?),
            Call::Take(take, hold) => {
                let outcome = self.take_cut(take, HOLD_MAX.min(*hold)).await;
                if !outcome.as_ref().is_ok_and(awaits_check) {
                    self.end_hold(take.cut.id);
                }
                outcome?
            }
            Call::Step(order) => {
                self.group
                    .run_and_notify(None, order.encode(), &|| self.end_hold(order.cut))
                    .await?
            }
        };
        Ok(self.group.reader().cut_reply(call, outcome))
    }

    async fn prepare_cut(&self, take: &TakeCut) -> Result<Reply, CutError> {
        // A lease can outlast the majority, and the cut would then pause the other shards in vain.
        self.group.barrier().await?;
        let reply = self.group.reader().ask_cut(take);
        if reply != Reply::Snapshots(Vec::new()) {
            return Ok(reply);
        }
        if self.hosting.reservations.reserve_slots(self.group.space(), 1).await.is_none() {
            // A former leader gets no reports about the other disks.
            self.group.barrier().await?;
            return Err(CutError::NoSpace);
        }
        self.wait_for_layers(&take.volumes).await?;
        while !self.hosting.admission.may_hold(self.group.shard(), &take.volumes, take.cut.id) {
            sleep(HOLD_POLL).await;
        }
        Ok(reply)
    }

    async fn take_cut(&self, take: &TakeCut, hold: Duration) -> Result<Outcome, RunError> {
        let Ok(command) = take.encode() else {
            return Ok(Outcome::Rejected(Rejection::BadCommand));
        };
        let counts = self.admit_snapshot(&take.volumes).await?;
        if !self.begin_hold(take, hold) {
            return Ok(Outcome::Rejected(Rejection::Busy));
        }
        // If a session is too slow, the log notices its mutation, and the check fails.
        let earlier = self.hosting.admission.all_proposed(self.group.shard(), &take.volumes);
        let _ = timeout(hold, earlier).await;
        Admitted::unchecked(self, command).propose(Some(counts)).await
    }

    /// Returns `false` if another cut holds one of the volumes.
    fn begin_hold(&self, take: &TakeCut, hold: Duration) -> bool {
        let (shard, cut) = (self.group.shard(), take.cut.id);
        let admission = self.hosting.admission.clone();
        let is_held = admission.hold(shard, &take.volumes, cut);
        if is_held && !is_planted(Fault::HoldStays) {
            let expiry = sleep(hold);
            // The timer has its own task, so that it depends on no caller.
            tasks::spawn(async move {
                expiry.await;
                if admission.release(shard, cut) {
                    counter!("snapshot_group_holds_expired_total").increment(1);
                }
            });
        }
        is_held
    }

    fn end_hold(&self, cut: CutId) {
        self.hosting.admission.release(self.group.shard(), cut);
    }

    async fn look_up_cut(&self, cut: CutId, volumes: &[VolumeId]) -> Result<Reply, RunError> {
        // The caller may discard a snapshot because of this reply, so it must depend on no clock.
        self.group.barrier().await?;
        // A shard that was given up with its parent does not know the ids that it had received.
        let may_forget = self.group.status().term.recovery() > 0;
        Ok(match self.group.reader().look_up_cut(cut, volumes) {
            Reply::Refused(_, Rejection::UnknownVolume) if may_forget => {
                Reply::Snapshots(Vec::new())
            }
            reply => reply,
        })
    }
}

/// Whether a hold still helps after a take. A repeated take can arrive after its check.
fn awaits_check(outcome: &Outcome) -> bool {
    let (Outcome::SnapshotsCreated(taken) | Outcome::SnapshotsRepeated(taken)) = outcome else {
        return false;
    };
    taken.iter().all(|info| info.group.is_some_and(|member| member.state == CutState::Taken))
}
