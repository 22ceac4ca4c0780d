//! Closes sessions whose front end never returns.
//!
//! A session stays in the replicated state until its front end closes it, or restarts and ends it.
//! A front end that is gone for good does neither. So the leader closes sessions that have had no
//! attachment for long. If the front end does return, it finds the session closed and disconnects
//! the client. In-flight requests are never applied late or twice.

use std::time::Duration;

use metrics::{counter, gauge};
use nbd_front::RunError;
use nbd_model::{Outcome, SessionId, VolumeId, encode_close_session};
use nbd_replica_core::sessions::hosted::HostedShard;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::info;

/// Maximum interval between scans of a shard's sessions.
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Minimum number of scans within the expiry time.
const SCANS_PER_EXPIRY: u32 = 8;

/// Closes sessions that stay detached for the expiry time while this node leads. Runs until the
/// node stops.
pub(super) async fn run(shard: HostedShard) {
    let stopping = shard.stopping.child_token();
    let label = shard.group.shard().to_string();
    let open_sessions = gauge!("shard_sessions", "shard" => label.clone());
    let expired = counter!("shard_sessions_expired_total", "shard" => label);
    let route = shard.group.route();
    let pause = (shard.detached.expiry() / SCANS_PER_EXPIRY).min(SCAN_INTERVAL_MAX);
    let mut ticks = tokio::time::interval(pause);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = Instant::now();
    loop {
        let now = tokio::select! {
            () = stopping.cancelled() => return,
            now = ticks.tick() => now,
        };
        let reader = shard.group.reader();
        let open = reader.session_count();
        #[expect(clippy::cast_precision_loss, reason = "gauges are floats; 2^53 is far away")]
        open_sessions.set(open as f64);
        // Do not count a pause of this process, because no front end could attach during it.
        let passed = (now - last).min(2 * pause);
        last = now;
        if !route.borrow().serving {
            shard.detached.clear();
            continue;
        }
        // Avoid listing the sessions while all of them are attached.
        if shard.detached.is_empty() && open == shard.attached.count() {
            continue;
        }
        let due = shard.detached.scan(passed, &reader.sessions(), |id| shard.attached.contains(id));
        for (session, epoch) in due {
            // Close only the observed epoch, so that a session resumed just now survives.
            match shard.group.run(encode_close_session(session, epoch)).await {
                Ok(Outcome::SessionClosed) => {
                    expired.increment(1);
                    info!(shard = %shard.group.shard(), %session, "a session has expired");
                }
                Ok(outcome) => info!(%session, ?outcome, "session expiry rejected"),
                // The next leader restarts the timers.
                Err(error) => {
                    info!(%session, %error, "session expiry left to the next leader");
                    break;
                }
            }
        }
    }
}

/// Closes the sessions of a volume or snapshot before they expire, if all of them are lost.
pub(crate) async fn close_lost(shard: &HostedShard, volume: VolumeId) -> Result<(), RunError> {
    let (sessions, _) =
        shard.group.reader().sessions_after(Some(volume), SessionId::NONE, usize::MAX);
    let lost = sessions.iter().map(|it| Some((it.id, shard.detached.lost(it.id)?.epoch)));
    for (session, epoch) in lost.collect::<Option<Vec<_>>>().unwrap_or_default() {
        // Close only the epoch that was lost, so that a resumed session survives.
        let outcome = shard.group.run(encode_close_session(session, epoch)).await?;
        info!(volume = %volume.0, %session, ?outcome, "closed a lost session");
    }
    Ok(())
}
