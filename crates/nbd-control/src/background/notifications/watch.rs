//! Samples health, and writes the beginning and end of problems into the journal.

use std::time::Duration;

use nbd_api::{HealthWarning, Timestamp};
use nbd_notify::Tracker;
use tokio::time::{Instant, sleep};

use super::{has_receivers, journal, machine};
use crate::background::Background;

/// How long a problem must last. A restart or an election takes less.
const DELAY: Duration = Duration::from_secs(30);

/// Replaces [`DELAY`] in a test build. Other builds ignore the variable.
const DELAY_VARIABLE: &str = "NBD_TRIAL_NOTIFY_SECONDS";

/// The note with the warnings that may concern only the files of one control API.
const WARNINGS_TOPIC: &str = "warnings";
const SHARED_WARNINGS_MAX: usize = 12;
const SHARED_LETTERS_MAX: usize = 300;

fn delay() -> Duration {
    let seconds = std::env::var(DELAY_VARIABLE).ok().filter(|_| nbd_planted::HAS_TRIAL_LEVEL);
    seconds.and_then(|it| it.parse().ok()).map_or(DELAY, Duration::from_secs)
}

pub(super) async fn run(api: &Background) {
    let (lease, delay) = (api.peers.lease("health"), delay());
    let mut tracker = Tracker::new(delay, machine(api));
    loop {
        sleep(if has_receivers(api) { delay / 10 } else { delay / 3 }).await;
        journal::save(api).await;
        // All watch, so that the loss of the holder delays no message. Mere events can wait.
        if !has_receivers(api) && !lease.is_held() {
            tracker = Tracker::new(delay, machine(api));
            api.peers.withdraw(WARNINGS_TOPIC);
            continue;
        }
        let now = Instant::now().into_std();
        let mut health = api.cluster_health().await;
        if health.removal().is_some() {
            // If the machine joins again, the cluster must not report what it has seen meanwhile.
            api.notifications.unsaved.lock().take();
            tracker = Tracker::new(delay, machine(api));
            continue;
        }
        exchange_warnings(api, &mut health.warnings);
        let changes = journal::read(api, |journal, _| tracker.observe(&health, journal, now));
        *api.notifications.latest.lock() = tracker.latest();
        if let Some(changes) = changes.filter(|_| lease.is_held() || !api.peers.has_leader()) {
            journal::change(api, |journal| journal.apply(&changes, Timestamp::now())).await;
        }
    }
}

/// Adds the kinds of warnings that only other control APIs see, such as their invalid token files.
fn exchange_warnings(api: &Background, warnings: &mut Vec<HealthWarning>) {
    let lacks_subject = |it: &&HealthWarning| it.node.is_none() && it.peer.is_none();
    let shorten = |it: &HealthWarning| HealthWarning {
        message: it.message.chars().take(SHARED_LETTERS_MAX).collect(),
        ..it.clone()
    };
    let own = warnings.iter().filter(lacks_subject).take(SHARED_WARNINGS_MAX).map(shorten);
    api.peers.publish(WARNINGS_TOPIC, &Vec::from_iter(own));
    for (name, note) in api.peers.notes::<Vec<HealthWarning>>(WARNINGS_TOPIC) {
        for warning in note {
            if !warnings.iter().filter(lacks_subject).any(|it| it.kind == warning.kind) {
                let message = format!("{} (seen by the control API {name})", warning.message);
                warnings.push(HealthWarning { message, ..warning });
            }
        }
    }
}
