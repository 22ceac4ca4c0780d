//! Decides when other writers may replace a single writer. The log decides which writer wins.
//!
//! The front end of a single writer reports regularly that the client's machine answers. After
//! `--writer-timeout` without a report, the writer is silent. It still holds its right, because a
//! plain attach may only want to read. The leader commits that the right is no longer held only
//! when another single writer or an operator asks for the volume.
//!
//! A new leader knows nothing of earlier reports, so it waits for the whole timeout.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nbd_front::{RunError, Subject, WriterReport, WriterState};
use nbd_model::writer::{Place, WRITERS_MAX};
use nbd_model::{
    Access, FormatLevel, Outcome, SessionId, VolumeId, VolumeInfo, WriteRight, WriterClaim,
    WriterMode, WriterQueue, encode_close_session, encode_drop_writer, encode_hold_right,
};
use parking_lot::Mutex;
use tracing::info;

use super::HostedShard;

/// Reports of a front end within the timeout. At 30 s, a report is due every 2.5 s.
const REPORTS_PER_TIMEOUT: u32 = 12;

/// The leader's record of how long each single writer has been silent. Clones share state.
#[derive(Debug, Clone)]
pub struct SilentWriters {
    timeout: Duration,
    /// Only the sessions that hold a right, and had no report since the last scan.
    silent: Arc<Mutex<HashMap<SessionId, Duration>>>,
}

impl SilentWriters {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, silent: Arc::default() }
    }

    pub fn report_interval(&self) -> Duration {
        self.timeout / REPORTS_PER_TIMEOUT
    }

    fn note_report(&self, session: SessionId) {
        self.silent.lock().remove(&session);
    }

    /// Whether the timeout has passed for the right of `session`.
    pub fn is_silent(&self, session: SessionId) -> bool {
        self.silent.lock().get(&session).is_some_and(|time| *time >= self.timeout)
    }

    /// Adds the time since the last scan, and returns the rights whose timeout has just passed.
    pub fn scan(
        &self,
        passed: Duration,
        mut held: Vec<(VolumeId, SessionId)>,
    ) -> Vec<(VolumeId, SessionId)> {
        let mut silent = self.silent.lock();
        let before = std::mem::take(&mut *silent);
        held.retain(|(_, session)| {
            let time = before.get(session).map_or(Duration::ZERO, |time| *time + passed);
            silent.insert(*session, time);
            time >= self.timeout && time.saturating_sub(passed) < self.timeout
        });
        held
    }
}

/// Whether a shard without queues would reject `claim`, but admit it in a replay at a later level.
/// A front end sends such a claim if the volume's name has changed its shard during the handshake.
pub(super) fn needs_queues(claim: &WriterClaim) -> bool {
    let counted = WriterQueue::default().first_claim(WriteRight::NONE, FormatLevel::HEALING);
    counted == Some(claim.replaces)
}

impl HostedShard {
    /// Looks up the format level, and the last single writer of `volume`. Neither is stale.
    pub(crate) async fn writer(&self, volume: VolumeId) -> Result<WriterState, RunError> {
        let reader = self.group.reader();
        let is_absent = |right: &WriteRight| {
            self.writers.is_silent(right.session) || !self.attached.contains(right.session)
        };
        self.read_about(Subject::Volume(volume), || {
            let (info, held) = (reader.volume(volume), reader.held_writers(volume));
            let absent = held.first().copied().filter(|_| held.iter().all(is_absent));
            let right = info.as_ref().map_or(WriteRight::NONE, |info| info.right);
            WriterState {
                level: reader.format_level(),
                last_session: right.session,
                right,
                absent_holder: absent.map(WriteRight::holder),
                branch: info.as_ref().map(|info| info.branch),
                queue: info.map(|info| info.queue).unwrap_or_default(),
            }
        })
        .await
    }

    /// Takes a report. Returns the time until the next one is due, or `None` if none is needed.
    pub async fn report_writer(&self, report: WriterReport) -> Result<Option<Duration>, RunError> {
        let next = self.take_report(report).await?;
        self.check_not_moved(Subject::Volume(report.volume))?;
        Ok(next)
    }

    async fn take_report(&self, report: WriterReport) -> Result<Option<Duration>, RunError> {
        let WriterReport { volume, session, has_left } = report;
        let info = self.read_as_leader(|| self.group.reader().volume(volume)).await?;
        let entry = info.and_then(|info| info.writers().find(|entry| entry.session == session));
        // This check also keeps the command out of a shard below its format level.
        let Some(right) = entry.filter(|entry| *entry != WriteRight::NONE) else {
            return Ok(None);
        };
        if has_left {
            self.group.run(encode_hold_right(session, volume, false)).await?;
            return Ok(None);
        }
        self.writers.note_report(session);
        if !right.is_held {
            if self.group.run(encode_hold_right(session, volume, true)).await? != Outcome::Done {
                return Ok(None);
            }
            info!(volume = volume.0, %session, "silent writer has returned");
        }
        Ok(Some(self.writers.report_interval()))
    }

    /// Lets the silent writers of a volume yield to the single writer of `claim`.
    pub(super) async fn make_way_for(
        &self,
        claim: &WriterClaim,
        mode: WriterMode,
    ) -> Result<(), RunError> {
        let Some(info) = self.group.reader().volume(claim.volume) else { return Ok(()) };
        let place = info.queue.place_of(info.right, claim.writer);
        let is_new = place == Place::None || place == Place::TakenOver && mode == WriterMode::Plain;
        let is_current = claim.replaces == info.queue.replaced_by(info.right, claim.writer, mode);
        // The log rejects any other claim of another writer, and that must not cost the right.
        if is_new && !claim.resumes && is_current {
            if mode == WriterMode::Incoming {
                self.make_room_in_queue(&info).await?;
            } else {
                self.free_silent_right(claim.volume).await?;
            }
        }
        self.close_silent_writers(claim.volume).await
    }

    /// Drops the oldest silent writer that waits in a full queue. A silent holder stays, because
    /// an idle virtual machine reconnects only with its next request.
    async fn make_room_in_queue(&self, info: &VolumeInfo) -> Result<(), RunError> {
        let waiting = &info.queue.waiting;
        let is_full = waiting.len() + 1 >= WRITERS_MAX && waiting.iter().all(|it| it.is_held);
        let silent = waiting.iter().find(|it| self.writers.is_silent(it.session));
        if is_full && let Some(entry) = silent {
            let outcome = self.group.run(encode_drop_writer(entry.session, info.id)).await?;
            info!(volume = info.id.0, ?outcome, "dropped a silent writer from the full queue");
        }
        Ok(())
    }

    /// Runs a `TakeOver`, and notes its effect for the history.
    pub(super) async fn take_over(
        &self,
        command: Bytes,
        volume: VolumeId,
    ) -> Result<Outcome, RunError> {
        let outcome = self.group.run(command).await?;
        if outcome == Outcome::SessionReplaced {
            info!(volume = volume.0, "a waiting writer has taken over the volume");
            self.taken_over.lock().push(volume);
        }
        Ok(outcome)
    }

    /// The first writer of `volume` that keeps others out, and is not silent.
    pub fn living_writer(&self, volume: VolumeId) -> Option<WriteRight> {
        let held = self.group.reader().held_writers(volume);
        held.into_iter().find(|entry| !self.writers.is_silent(entry.session))
    }

    /// Frees the rights of `volume` if all its writers are silent. A session stays open until
    /// another writer attaches, and its next report renews the right.
    pub async fn free_silent_right(&self, volume: VolumeId) -> Result<(), RunError> {
        let held = self.group.reader().held_writers(volume);
        if !held.iter().all(|entry| self.writers.is_silent(entry.session)) {
            return Ok(());
        }
        // The log drops an entry that is freed before a held one.
        for WriteRight { session, .. } in held.into_iter().rev() {
            let outcome = self.group.run(encode_hold_right(session, volume, false)).await?;
            info!(volume = volume.0, %session, ?outcome, "freed the right of a silent writer");
        }
        Ok(())
    }

    /// Closes the shared writers of `volume` that have had no attachment for the timeout. They
    /// would otherwise keep a single writer out until they expire.
    async fn close_silent_writers(&self, volume: VolumeId) -> Result<(), RunError> {
        let reader = self.group.reader();
        for open in reader.sessions_after(Some(volume), SessionId::NONE, usize::MAX).0 {
            if open.access == Access::Shared
                && let Some(epoch) = self.detached.for_at_least(open.id, self.writers.timeout)
            {
                // Close only the observed epoch, so that a session resumed just now survives.
                let outcome = self.group.run(encode_close_session(open.id, epoch)).await?;
                info!(volume = volume.0, session = %open.id, ?outcome, "closed a lost session");
            }
        }
        Ok(())
    }

    /// Whether a load balancer of an earlier release has taken over the session. Such a load
    /// balancer sends no reports, so its attachment must count instead.
    pub fn cannot_report(&self, session: SessionId) -> bool {
        self.attached.of(session).is_some_and(|at| at.caller.level_max < FormatLevel::WRITERS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn only_continuous_silence_counts() {
        let writers = SilentWriters::new(60 * SECOND);
        let [first, second] = [1, 2].map(|n| (VolumeId(n), SessionId(n.into())));
        let scan = |seconds| writers.scan(seconds * SECOND, vec![first, second]);
        assert_eq!(scan(100), [], "nothing is known of the time before");
        assert_eq!(scan(59), []);
        writers.note_report(second.1);
        assert_eq!(scan(1), [first]);
        assert_eq!(scan(59), [], "the time starts at the scan after the report");
        assert!(writers.is_silent(first.1) && !writers.is_silent(second.1));
        assert_eq!(scan(1), [second]);
        writers.note_report(second.1);
        assert!(writers.is_silent(first.1) && !writers.is_silent(second.1));
        // This node did not lead for a while.
        writers.scan(SECOND, Vec::new());
        assert_eq!(scan(60), []);
        assert!(!writers.is_silent(first.1));
    }
}
