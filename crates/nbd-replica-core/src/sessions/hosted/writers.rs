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

use nbd_front::{RunError, Subject, WriterReport, WriterState};
use nbd_model::{
    Access, FormatLevel, Outcome, SessionId, VolumeId, WriteRight, WriterClaim,
    encode_close_session, encode_hold_right,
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

impl HostedShard {
    /// Looks up the format level, and the last single writer of `volume`. Neither is stale.
    pub(crate) async fn writer(&self, volume: VolumeId) -> Result<WriterState, RunError> {
        let reader = self.group.reader();
        let is_absent = |right: &WriteRight| {
            self.writers.is_silent(right.session) || !self.attached.contains(right.session)
        };
        self.read_about(Subject::Volume(volume), || WriterState {
            level: reader.format_level(),
            last_session: self.right(volume).session,
            absent_holder: reader.held_right(volume).filter(is_absent).map(WriteRight::holder),
            branch: reader.volume(volume).map(|volume| volume.branch),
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
        let right = self.read_as_leader(|| self.right(volume)).await?;
        // This check also keeps the command out of a shard below its format level.
        if right == WriteRight::NONE || right.session != session {
            return Ok(None);
        }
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
    pub(super) async fn make_way_for(&self, claim: &WriterClaim) -> Result<(), RunError> {
        // The log rejects any other claim of another writer, and that must not cost the right.
        if !claim.resumes && claim.replaces == self.right(claim.volume).session {
            self.free_silent_right(claim.volume).await?;
        }
        self.close_silent_writers(claim.volume).await
    }

    /// Frees the right of `volume` if its holder is silent. A session stays open until another
    /// writer attaches, and its next report renews the right.
    pub async fn free_silent_right(&self, volume: VolumeId) -> Result<(), RunError> {
        if let Some(WriteRight { session, .. }) = self.group.reader().held_right(volume)
            && self.writers.is_silent(session)
        {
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

    pub fn right(&self, volume: VolumeId) -> WriteRight {
        self.group.reader().volume(volume).map_or(WriteRight::NONE, |volume| volume.right)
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
