//! Records how long each open session has had no attachment. `jobs::expiry` closes such a session
//! after the expiry time.
//!
//! Much earlier, after about 10 s, a session counts as lost. A lost session does not prevent the
//! deletion of its volume.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use nbd_model::{Epoch, SessionId, SessionInfo};
use parking_lot::Mutex;

/// Time without an attachment after which a session counts as lost. Together with the scan
/// interval, this is under 10 s. A live front end resumes its sessions much sooner.
const LOST_MIN: Duration = Duration::from_secs(8);

/// The leader's record of open sessions without an attachment. Clones share state.
#[derive(Debug, Clone)]
pub struct DetachedSessions {
    /// Time without an attachment after which the leader closes a session.
    expiry: Duration,
    absent: Arc<Mutex<DetachTimes>>,
}

/// A session that has had no attachment for about 10 s.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostSession {
    /// The session's epoch at the last scan.
    pub epoch: Epoch,
    /// Time until the leader closes the session, unless it is resumed.
    pub expires_in: Duration,
}

/// The epoch of each detached session, and how long it has been detached.
#[derive(Debug, Default)]
struct DetachTimes {
    sessions: HashMap<SessionId, (Epoch, Duration)>,
}

impl DetachTimes {
    /// Updates the times from the `open` sessions. `passed` is the time since the last scan.
    fn scan(
        &mut self,
        passed: Duration,
        open: &[SessionInfo],
        is_attached: impl Fn(SessionId) -> bool,
    ) {
        let before = std::mem::take(&mut self.sessions);
        let absent = open.iter().filter(|session| !is_attached(session.id));
        self.sessions = absent
            .map(|session| {
                let known = before.get(&session.id).filter(|(epoch, _)| *epoch == session.epoch);
                let time = known.map_or(Duration::ZERO, |(_, time)| *time + passed);
                (session.id, (session.epoch, time))
            })
            .collect();
    }

    /// Returns the sessions that have been detached for at least `time`.
    fn detached_for(&self, time: Duration) -> Vec<(SessionId, Epoch)> {
        let long = self.sessions.iter().filter(|(_, (_, absent))| *absent >= time);
        long.map(|(id, (epoch, _))| (*id, *epoch)).collect()
    }
}

impl DetachedSessions {
    pub(crate) fn new(expiry: Duration) -> Self {
        Self { expiry, absent: Arc::default() }
    }

    pub const fn expiry(&self) -> Duration {
        self.expiry
    }

    pub fn is_empty(&self) -> bool {
        self.absent.lock().sessions.is_empty()
    }

    pub fn clear(&self) {
        *self.absent.lock() = DetachTimes::default();
    }

    /// Adds the time since the last scan, and returns the sessions that have expired.
    pub fn scan(
        &self,
        passed: Duration,
        open: &[SessionInfo],
        is_attached: impl Fn(SessionId) -> bool,
    ) -> Vec<(SessionId, Epoch)> {
        let mut absent = self.absent.lock();
        absent.scan(passed, open, is_attached);
        absent.detached_for(self.expiry)
    }

    /// The epoch of a session that has had no attachment for `time`.
    pub(super) fn for_at_least(&self, session: SessionId, time: Duration) -> Option<Epoch> {
        let &(epoch, detached) = self.absent.lock().sessions.get(&session)?;
        (detached >= time).then_some(epoch)
    }

    /// Returns `None` unless the session is known to be lost.
    pub fn lost(&self, session: SessionId) -> Option<LostSession> {
        let absent = self.absent.lock();
        let &(epoch, time) = absent.sessions.get(&session)?;
        let expires_in = self.expiry.saturating_sub(time);
        (time >= LOST_MIN).then_some(LostSession { epoch, expires_in })
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::{Access, Owner, VolumeId};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn session(id: u128, epoch: u32) -> SessionInfo {
        let owner = Owner { node: 1, incarnation: 1 };
        let access = Access::Shared;
        SessionInfo { id: SessionId(id), epoch: Epoch(epoch), volume: VolumeId(1), owner, access }
    }

    #[test]
    fn only_continuously_detached_sessions_expire() {
        let mut absent = DetachTimes::default();
        let open = [session(1, 1), session(2, 1)];
        absent.scan(80 * SECOND, &open, |_| false);
        assert_eq!(absent.detached_for(SECOND), [], "nothing is known of the time before");
        absent.scan(79 * SECOND, &open, |id| id == SessionId(2));
        assert_eq!(absent.detached_for(80 * SECOND), []);
        // Session 2 was attached in between.
        absent.scan(SECOND, &open, |_| false);
        assert_eq!(absent.detached_for(80 * SECOND), [(SessionId(1), Epoch(1))]);
        absent.scan(79 * SECOND, &open[1..], |_| false);
        assert_eq!(absent.detached_for(80 * SECOND), []);
        absent.scan(SECOND, &open[1..], |_| false);
        assert_eq!(absent.detached_for(80 * SECOND), [(SessionId(2), Epoch(1))]);
    }

    #[test]
    fn resuming_between_scans_resets_the_timer() {
        let mut absent = DetachTimes::default();
        absent.scan(SECOND, &[session(1, 1)], |_| false);
        absent.scan(80 * SECOND, &[session(1, 2)], |_| false);
        assert_eq!(absent.detached_for(SECOND), []);
        absent.scan(SECOND, &[session(1, 2)], |_| false);
        assert_eq!(absent.detached_for(SECOND), [(SessionId(1), Epoch(2))]);
    }

    #[test]
    fn a_session_is_lost_long_before_it_expires() {
        let detached = DetachedSessions::new(3600 * SECOND);
        let scan = |seconds| {
            detached.absent.lock().scan(seconds * SECOND, &[session(1, 3)], |_| false);
            detached.lost(SessionId(1))
        };
        assert_eq!((scan(1), scan(7)), (None, None));
        let (epoch, expires_in) = (Epoch(3), 3592 * SECOND);
        assert_eq!(scan(1), Some(LostSession { epoch, expires_in }));
        assert_eq!(detached.lost(SessionId(2)), None);
    }
}
