//! Measures how long each single writer has been silent. `sessions::hosted::writers` decides what
//! follows from the silence.

use std::time::Duration;

use nbd_replica_core::sessions::hosted::HostedShard;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::info;

/// Maximum interval between scans. Silence is noticed at most two intervals late.
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Measures the silence of single writers while this node leads. Runs until the node stops.
pub(super) async fn run(shard: HostedShard) {
    let (stopping, route) = (shard.stopping.child_token(), shard.group.route());
    let pause = shard.writers.report_interval().min(SCAN_INTERVAL_MAX);
    let mut ticks = tokio::time::interval(pause);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut last, mut led_term) = (Instant::now(), None);
    loop {
        let now = tokio::select! {
            () = stopping.cancelled() => return,
            now = ticks.tick() => now,
        };
        // Do not count a pause of this process, because no report could arrive during it.
        let passed = (now - std::mem::replace(&mut last, now)).min(2 * pause);
        let term = Some(route.borrow()).filter(|route| route.serving).map(|route| route.term);
        // Another leader may have received the reports since the last scan.
        let has_led = std::mem::replace(&mut led_term, term) == term && term.is_some();
        let mut held = if has_led { shard.group.reader().held_rights() } else { Vec::new() };
        held.retain(|(_, session)| !shard.cannot_report(*session));
        for (volume, session) in shard.writers.scan(passed, held) {
            info!(volume = volume.0, %session, "writer is silent: a single writer may replace it");
        }
    }
}
