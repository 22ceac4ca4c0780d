//! Protects the volume of a single writer from operators, and takes it away if they insist.

use std::time::Duration;

use nbd_model::{
    FormatLevel, Outcome, Rejection, SessionId, VolumeId, VolumeInfo, WriteRight,
    encode_drop_writer, encode_fence,
};
use nbd_planted::{Fault, is_planted};
use nbd_rpc::v1;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tracing::info;

use super::check;
use super::fills::writer_id;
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
        let Some(right) = self.read_as_leader(|_| self.shard.living_writer(volume)).await? else {
            return Ok(());
        };
        let refuse_at = Instant::now() + LEAVING_TIMEOUT;
        while !self.shard.attached.contains(right.session) && Instant::now() < refuse_at {
            sleep(LEAVING_POLL).await;
            if self.shard.living_writer(volume).is_none() {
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

    pub(super) async fn list_writers(
        &self,
        request: &v1::ListWritersRequest,
    ) -> Result<v1::ListWritersReply, Status> {
        let (info, entries) = self.writers_of(request.volume).await?;
        let view = |entry: WriteRight| {
            let waiting = info.queue.is_waiting(entry.session);
            v1::WriterView {
                id: entry.writer.map(|id| id.to_string()).unwrap_or_default(),
                waiting,
                migratable: waiting || info.queue.is_migratable,
                held: entry.is_held,
                silent: entry.is_held && self.shard.writers.is_silent(entry.session),
            }
        };
        Ok(v1::ListWritersReply { writers: entries.into_iter().map(view).collect() })
    }

    async fn writers_of(&self, volume: u64) -> Result<(VolumeInfo, Vec<WriteRight>), Status> {
        let volume = check::volume(volume)?;
        let found = self.read_as_leader(|reader| reader.writers(volume)).await?;
        if self.shard.has_given_away(volume) {
            return Err(not_mine());
        }
        found.ok_or_else(unknown_volume)
    }

    /// Ends all single writers of `volume`, or `only` the one with this ID.
    pub(super) async fn fence(
        &self,
        volume: u64,
        only: Option<&str>,
    ) -> Result<v1::FenceVolumeReply, Status> {
        let only = only.map(writer_id).transpose()?;
        let (info, mut entries) = self.writers_of(volume).await?;
        entries.retain(|entry| only.is_none() || entry.writer == only);
        let Some(first) = entries.first().copied() else {
            return Ok(v1::FenceVolumeReply::default());
        };
        let session = if only.is_some() { first.session } else { info.right.session };
        self.end_writers(info.id, session, &entries, only.is_some()).await?;
        info!(volume, holder = first.holder(), "fenced a single writer");
        let writer_id = first.writer.map(|id| id.to_string()).unwrap_or_default();
        Ok(v1::FenceVolumeReply { fenced: true, writer_id })
    }

    /// Fences `session`. Follows the writers of `entries` if they resume or take over meanwhile.
    async fn end_writers(
        &self,
        volume: VolumeId,
        mut session: SessionId,
        entries: &[WriteRight],
        spares_others: bool,
    ) -> Result<(), Status> {
        loop {
            // Nobody can wait behind a session from before this level.
            let command = if spares_others && self.reader().format_level() >= FormatLevel::HEALING {
                encode_drop_writer(session, volume)
            } else {
                encode_fence(session, volume)
            };
            let outcome = self.run(command).await?;
            let next = self.reader().volume(volume).and_then(|now| {
                let left =
                    entries.iter().find_map(|it| now.queue.entry_of(now.right, it.writer))?;
                Some(if spares_others { left.session } else { now.right.session })
            });
            if self.shard.has_given_away(volume) {
                // Only the new shard can tell whether the writer has resumed.
                let was_late = outcome == Outcome::Rejected(Rejection::Moved);
                return Err(if was_late { not_mine() } else { split_meanwhile() });
            }
            let Some(next) = next else { return Ok(()) };
            if next == session {
                let text = "the shard has its maximum number of sessions, and a fence needs one: \
                            end a session first";
                return Err(refused(v1::Conflict::LimitReached, None, 0, text));
            }
            session = next;
        }
    }
}
