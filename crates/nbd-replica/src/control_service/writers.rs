//! Protects the volume of a single writer from operators, and takes it away if they insist.

use std::time::Duration;

use nbd_model::{Outcome, Rejection, VolumeId, WriteRight, encode_fence};
use nbd_planted::{Fault, is_planted};
use nbd_rpc::v1;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tracing::info;

use super::check;
use super::leader::{ControlLeader, refused, unknown_volume};
use super::moved::{not_mine, split_meanwhile};

/// How long a refusal waits for a writer without a connection. After a clean disconnect, its front
/// end needs two log entries to free the volume.
const LEAVING_TIMEOUT: Duration = Duration::from_millis(500);
const LEAVING_POLL: Duration = Duration::from_millis(20);

impl ControlLeader<'_> {
    /// Refuses to delete or roll back a volume whose single writer is not silent yet. That writer
    /// may be between two connections. The log lets a deletion pass if the volume has no session.
    pub(super) async fn check_not_held(&self, volume: VolumeId) -> Result<(), Status> {
        if is_planted(Fault::HeldVolumeDeleted) {
            return Ok(());
        }
        let held = self.read_as_leader(|reader| reader.held_right(volume)).await?;
        let Some(right) = held.filter(|right| !self.shard.writers.is_silent(right.session)) else {
            return Ok(());
        };
        let refuse_at = Instant::now() + LEAVING_TIMEOUT;
        while !self.shard.attached.contains(right.session) && Instant::now() < refuse_at {
            sleep(LEAVING_POLL).await;
            if self.reader().held_right(volume).is_none() {
                return Ok(());
            }
        }
        let text = format!(
            "a single writer holds the volume, and may be reconnecting: wait until {} has timed \
             out, or end its right with `nbdctl volume fence`",
            right.holder()
        );
        let (info, clients) = (self.reader().volume(volume), self.shard.attached.count_of(volume));
        Err(refused(v1::Conflict::Attached, info.as_ref(), clients, &text))
    }

    pub(super) async fn fence(
        &self,
        request: &v1::FenceVolumeRequest,
    ) -> Result<v1::FenceVolumeReply, Status> {
        let volume = check::volume(request.volume)?;
        let found = self.read_as_leader(|reader| reader.volume(volume)).await?;
        let right = found.ok_or_else(unknown_volume)?.right;
        let fenced = right.writer.is_some() || self.reader().session(right.session).is_some();
        if self.shard.has_given_away(volume) {
            return Err(not_mine());
        }
        if fenced {
            self.end_right(volume, right).await?;
            info!(volume = volume.0, holder = right.holder(), "fenced a single writer");
        }
        let writer_id = right.writer.map(|id| id.to_string()).unwrap_or_default();
        Ok(v1::FenceVolumeReply { fenced, writer_id })
    }

    /// Follows the writer of `right` to its next session, if it resumes meanwhile.
    async fn end_right(&self, volume: VolumeId, mut right: WriteRight) -> Result<(), Status> {
        loop {
            let outcome = self.run(encode_fence(right.session, volume)).await?;
            let now = self.shard.right(volume);
            if self.shard.has_given_away(volume) {
                // Only the new shard can tell whether the writer has resumed.
                let was_late = outcome == Outcome::Rejected(Rejection::Moved);
                return Err(if was_late { not_mine() } else { split_meanwhile() });
            }
            if now.writer.is_none() || now.writer != right.writer {
                return Ok(());
            }
            if now.session == right.session {
                let text = "the shard has its maximum number of sessions, and a fence needs one: \
                            end a session first";
                return Err(refused(v1::Conflict::LimitReached, None, 0, text));
            }
            right = now;
        }
    }
}
