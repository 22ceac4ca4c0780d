//! Sends what is due. Each receiver has its own task and lease, so a slow one delays no other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use nbd_api::Timestamp;
use nbd_api::receiver::{AddReceiver, Delivery};
use nbd_notify::{Destination, FindProxy, Message, SendError};

use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::warn;

use super::journal::{self, Place};
use super::{ATTEMPTS_TOPIC, Notifications, StoredReceiver, purpose};
use crate::background::Background;
use crate::background::tasks::{run_each, until};
use crate::service::peers::Lease;

/// The least time between two messages.
const PAUSE_MIN: Duration = Duration::from_millis(500);

/// A process that has just started waits this long for a leader, before it sends by itself.
const START_PATIENCE: Duration = Duration::from_secs(10);

/// The pauses after failures. Other control APIs try in the meantime.
const RETRY_MIN: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(60);

pub(super) struct Attempt {
    pub(super) delivery: Delivery,
    /// Also if only some recipients of a mail have got it, because retries would flood them.
    has_arrived: bool,
}

pub(super) async fn run(api: &Arc<Background>) {
    let _ = timeout(START_PATIENCE, until(|| api.peers.has_leader())).await;
    let next = |served: &BTreeSet<String>| {
        let record = api.stored::<Notifications>();
        let (name, receiver) = record.receivers.iter().find(|(name, _)| !served.contains(*name))?;
        Some((name.clone(), serve(api, receiver.clone())))
    };
    run_each(&api.shutdown, Duration::ZERO, next).await;
}

/// Ends once the receiver is removed or replaced.
async fn serve(api: &Background, receiver: StoredReceiver) {
    let name = &receiver.public.name;
    let work = async {
        match receiver.public.heartbeat_seconds {
            Some(seconds) => send_heartbeats(api, &receiver, Duration::from_secs(seconds)).await,
            None => send_problems(api, &receiver).await,
        }
    };
    tokio::select! {
        biased;
        () = until(|| api.stored::<Notifications>().receivers.get(name) != Some(&receiver)) => {}
        () = work => {}
    }
    api.notifications.attempts.lock().remove(name);
}

async fn send_problems(api: &Background, receiver: &StoredReceiver) {
    let (name, mut pause) = (&receiver.public.name, RETRY_MIN);
    loop {
        until(|| due(api, name).is_some()).await;
        let lease = lease(api, name);
        await_turn(api, &lease).await;
        // The previous holder may have sent it.
        let Some((message, place)) = due(api, name) else { continue };
        let attempt = attempt(api, receiver, &message).await;
        // Otherwise the message is sent again, which is better than skipping another.
        if place == Place::Stored || journal::place(api) == Place::Memory {
            note(api, name, &message, &attempt).await;
        }
        drop(lease);
        let has_failed = !attempt.has_arrived;
        sleep(if has_failed { pause } else { PAUSE_MIN }).await;
        pause = if has_failed { RETRY_MAX.min(pause * 2) } else { RETRY_MIN };
    }
}

fn due(api: &Background, name: &str) -> Option<(Message, Place)> {
    if api.stored::<Notifications>().pause().is_some() {
        return None;
    }
    journal::read(api, |journal, place| {
        let message = journal.message(name, &api.notifications.latest.lock(), Timestamp::now());
        Some((message?, place))
    })
}

async fn send_heartbeats(api: &Background, receiver: &StoredReceiver, interval: Duration) {
    loop {
        let lease = lease(api, &receiver.public.name);
        loop {
            await_turn(api, &lease).await;
            let next = Instant::now() + interval;
            if !deliver(api, receiver, &Message::heartbeat()).await.has_arrived {
                break;
            }
            sleep_until(next).await;
        }
        drop(lease);
        sleep((interval / 4).clamp(RETRY_MIN, RETRY_MAX)).await;
    }
}

fn lease(api: &Background, name: &str) -> Lease {
    api.peers.lease(&format!("receiver {name}"))
}

/// Waits for the lease, as long as there is a leader that can grant it.
async fn await_turn(api: &Background, lease: &Lease) {
    tokio::select! {
        () = lease.acquired() => {}
        () = until(|| !api.peers.has_leader()) => {}
    }
}

/// Sends a test or a heartbeat, and notes the result.
pub(super) async fn deliver(
    api: &Background,
    receiver: &StoredReceiver,
    message: &Message,
) -> Attempt {
    let attempt = attempt(api, receiver, message).await;
    note(api, &receiver.public.name, message, &attempt).await;
    attempt
}

async fn note(api: &Background, name: &str, message: &Message, attempt: &Attempt) {
    journal::change(api, |journal| {
        journal.note(name, message, &attempt.delivery);
        if attempt.has_arrived {
            journal.note_arrival(name, message, attempt.delivery.time);
        }
    })
    .await;
}

async fn attempt(api: &Background, receiver: &StoredReceiver, message: &Message) -> Attempt {
    let (name, error) = (&receiver.public.name, send(api, receiver, message).await.err());
    let has_arrived = error.as_ref().is_none_or(|it| it.is_partial);
    let delivery = Delivery { time: Timestamp::now(), error: error.map(|it| it.cause) };
    let mut attempts = api.notifications.attempts.lock();
    let previous = attempts.insert(name.clone(), delivery.clone()).and_then(|it| it.error);
    api.peers.publish(ATTEMPTS_TOPIC, &*attempts);
    if let Some(error) = delivery.error.as_ref().filter(|_| delivery.error != previous) {
        warn!(receiver = %name, %error, "cannot send a notification");
    }
    Attempt { delivery, has_arrived }
}

async fn send(
    api: &Background,
    receiver: &StoredReceiver,
    message: &Message,
) -> Result<(), SendError> {
    let settings = api.unseal::<AddReceiver>(&purpose(&receiver.public.name), &receiver.settings);
    let settings = settings.map_err(|error| error.problem().detail.clone())?;
    let destination = Destination::new(&settings).map_err(|error| error.to_string())?;
    let cluster = api.cluster.config().name().to_string();
    let proxy: FindProxy = |url| nbd_backup::store::web_proxy(url).map_err(|it| it.to_string());
    destination.send(&cluster, message, proxy).await
}
