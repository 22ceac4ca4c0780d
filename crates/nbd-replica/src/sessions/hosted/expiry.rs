//! Sessions whose front end never comes back.
//!
//! A session is part of the shard's replicated state until its front end closes it, or the next
//! life of the front end's node ends it. A front end that is gone for good does neither. So the
//! leader closes, through the log, each session that nobody has been attached to for long. Should
//! its front end come back all the same, it finds the session closed and disconnects its client:
//! what was in flight is never applied late or twice.
//!
//! Long before that, after about 10 s, the session counts as lost. A lost session does not keep its
//! volume from being deleted.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metrics::{counter, gauge};
use nbd_store::{Epoch, Outcome, SessionId, SessionInfo, encode_close_session};
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::info;

use super::HostedShard;

/// Longest time between two looks at a shard's sessions.
const LOOK_MAX: Duration = Duration::from_secs(1);

/// Looks within the time after which a session expires.
const LOOKS: u32 = 8;

/// Time without an attachment after which a session counts as lost. With the time between two looks
/// it makes less than 10 s. A front end that lives resumes its sessions much sooner.
const LOST_MIN: Duration = Duration::from_secs(8);

/// The sessions of a shard that nobody is attached to, as its leader knows them. Clones are the
/// same.
#[derive(Debug, Clone)]
pub(crate) struct Absences {
    /// Time without an attachment after which the leader closes a session.
    expiry: Duration,
    absent: Arc<Mutex<Absent>>,
}

/// A session that nobody has been attached to for about 10 s.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lost {
    /// The epoch at which it was seen.
    pub(crate) epoch: Epoch,
    /// Time until it is closed, if nobody is attached to it until then.
    pub(crate) expires_in: Duration,
}

/// For how long sessions have been seen without an attachment, and at which epoch.
#[derive(Debug, Default)]
struct Absent {
    sessions: HashMap<SessionId, (Epoch, Duration)>,
}

impl Absent {
    /// Looks at all sessions that are open now. `passed` is the time since the last look.
    fn look(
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

    /// Those that were absent for this long.
    fn since(&self, time: Duration) -> Vec<(SessionId, Epoch)> {
        let long = self.sessions.iter().filter(|(_, (_, absent))| *absent >= time);
        long.map(|(id, (epoch, _))| (*id, *epoch)).collect()
    }
}

impl Absences {
    /// For a shard that closes sessions after `expiry` without an attachment.
    pub(crate) fn new(expiry: Duration) -> Self {
        Self { expiry, absent: Arc::default() }
    }

    /// `None`: the session is not lost, as far as is known.
    pub(crate) fn lost(&self, session: SessionId) -> Option<Lost> {
        let absent = self.absent.lock();
        let &(epoch, time) = absent.sessions.get(&session)?;
        let expires_in = self.expiry.saturating_sub(time);
        (time >= LOST_MIN).then_some(Lost { epoch, expires_in })
    }
}

/// Closes sessions that nobody was attached to for long while this node led the shard. Runs until
/// the node stops.
pub(crate) async fn expire_sessions(shard: HostedShard) {
    let stopping = shard.hosting.shutdown.token();
    let label = shard.group.shard().to_string();
    let open_sessions = gauge!("shard_sessions", "shard" => label.clone());
    let expired = counter!("shard_sessions_expired_total", "shard" => label);
    let route = shard.group.route();
    let Absences { expiry, absent } = &shard.absences;
    let pause = (*expiry / LOOKS).min(LOOK_MAX);
    let mut looks = tokio::time::interval(pause);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = Instant::now();
    loop {
        let now = tokio::select! {
            () = stopping.cancelled() => return,
            now = looks.tick() => now,
        };
        let reader = shard.group.reader();
        let open = reader.session_count();
        #[expect(clippy::cast_precision_loss, reason = "gauges are floats; 2^53 is far away")]
        open_sessions.set(open as f64);
        // While this process slept, nobody could attach.
        let passed = (now - last).min(2 * pause);
        last = now;
        let due = {
            let mut absent = absent.lock();
            if !route.borrow().serving {
                *absent = Absent::default();
                continue;
            }
            // Spares a list of all sessions while each of them is attached.
            if absent.sessions.is_empty() && open == shard.attached.count() {
                continue;
            }
            absent.look(passed, &reader.sessions(), |id| shard.attached.contains(id));
            absent.since(*expiry)
        };
        for (session, epoch) in due {
            // The epoch it was seen with: should it be resumed just now, it stays.
            match shard.group.run(encode_close_session(session, epoch)).await {
                Ok(Outcome::SessionClosed) => {
                    expired.increment(1);
                    info!(shard = %shard.group.shard(), %session, "a session has expired");
                }
                Ok(outcome) => info!(%session, ?outcome, "a session has not expired after all"),
                // Whoever leads now begins to look anew.
                Err(error) => {
                    info!(%session, %error, "an expired session is left to the next leader");
                    break;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use nbd_store::{Owner, VolumeId};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn session(id: u128, epoch: u32) -> SessionInfo {
        let owner = Owner { node: 1, incarnation: 1 };
        SessionInfo { id: SessionId(id), epoch: Epoch(epoch), volume: VolumeId(1), owner }
    }

    #[test]
    fn only_what_was_absent_all_the_time_expires() {
        let mut absent = Absent::default();
        let open = [session(1, 1), session(2, 1)];
        absent.look(80 * SECOND, &open, |_| false);
        assert_eq!(absent.since(SECOND), [], "nothing is known of the time before");
        absent.look(79 * SECOND, &open, |id| id == SessionId(2));
        assert_eq!(absent.since(80 * SECOND), []);
        // The second one was there meanwhile.
        absent.look(SECOND, &open, |_| false);
        assert_eq!(absent.since(80 * SECOND), [(SessionId(1), Epoch(1))]);
        absent.look(79 * SECOND, &open[1..], |_| false);
        assert_eq!(absent.since(80 * SECOND), []);
        absent.look(SECOND, &open[1..], |_| false);
        assert_eq!(absent.since(80 * SECOND), [(SessionId(2), Epoch(1))]);
    }

    #[test]
    fn a_session_that_was_resumed_between_looks_counts_from_then() {
        let mut absent = Absent::default();
        absent.look(SECOND, &[session(1, 1)], |_| false);
        absent.look(80 * SECOND, &[session(1, 2)], |_| false);
        assert_eq!(absent.since(SECOND), []);
        absent.look(SECOND, &[session(1, 2)], |_| false);
        assert_eq!(absent.since(SECOND), [(SessionId(1), Epoch(2))]);
    }

    #[test]
    fn a_session_is_lost_long_before_it_expires() {
        let absences = Absences::new(3600 * SECOND);
        let look = |seconds| {
            absences.absent.lock().look(seconds * SECOND, &[session(1, 3)], |_| false);
            absences.lost(SessionId(1))
        };
        assert_eq!((look(1), look(7)), (None, None));
        let (epoch, expires_in) = (Epoch(3), 3592 * SECOND);
        assert_eq!(look(1), Some(Lost { epoch, expires_in }));
        assert_eq!(absences.lost(SessionId(2)), None);
    }
}
