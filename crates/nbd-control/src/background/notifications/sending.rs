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
use super::{ATTEMPTS_TOPIC, Notifications, StoredReceiver, machine, purpose};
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
    pub(super) time: Timestamp,
    pub(super) error: Option<SendError>,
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
            note(api, receiver, &message, &attempt).await;
        }
        drop(lease);
        let has_failed = attempt.error.is_some_and(|error| error.needs_retry());
        sleep(if has_failed { pause } else { PAUSE_MIN }).await;
        pause = if has_failed { RETRY_MAX.min(pause * 2) } else { RETRY_MIN };
    }
}

fn due(api: &Background, name: &str) -> Option<(Message, Place)> {
    if api.stored::<Notifications>().pause().is_some() || api.removal.is_known() {
        return None;
    }
    journal::read(api, |journal, place| {
        let message = journal.message(name, &api.notifications.latest.lock(), Timestamp::now());
        Some((message?, place))
    })
}

async fn send_heartbeats(api: &Background, receiver: &StoredReceiver, interval: Duration) {
    loop {
        let name = &receiver.public.name;
        until(|| may_beat(api, name)).await;
        let lease = lease(api, name);
        loop {
            await_turn(api, &lease).await;
            if !may_beat(api, name) {
                break;
            }
            let next = Instant::now() + interval;
            let attempt = deliver(api, receiver, &Message::heartbeat()).await;
            if attempt.error.is_some_and(|error| !error.may_have_arrived()) {
                break;
            }
            sleep_until(next).await;
        }
        drop(lease);
        sleep((interval / 4).clamp(RETRY_MIN, RETRY_MAX)).await;
    }
}

/// A heartbeat promises that a problem would reach somebody.
fn may_beat(api: &Background, name: &str) -> bool {
    let record = api.stored::<Notifications>();
    let receivers = record.receivers.values().map(|it| &it.public);
    let mut of_problems = receivers.filter(|it| it.heartbeat_seconds.is_none()).peekable();
    !api.removal.is_known()
        && journal::read(api, |journal, _| {
            let is_mute =
                of_problems.peek().is_some() && of_problems.all(|it| journal.is_failing(&it.name));
            !is_mute && journal.may_send(name, Timestamp::now())
        })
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
    note(api, receiver, message, &attempt).await;
    attempt
}

async fn note(api: &Background, receiver: &StoredReceiver, message: &Message, attempt: &Attempt) {
    let (name, Attempt { time, error }) = (&receiver.public.name, attempt);
    // A slow test can outlast its receiver.
    if api.stored::<Notifications>().receivers.get(name) == Some(receiver) {
        journal::change(api, |journal| journal.note(name, message, error.as_ref(), *time)).await;
    }
}

async fn attempt(api: &Background, receiver: &StoredReceiver, message: &Message) -> Attempt {
    let (name, error) = (&receiver.public.name, send(api, receiver, message).await.err());
    let time = Timestamp::now();
    let delivery = Delivery { time, error: error.as_ref().map(|it| it.cause.clone()) };
    let mut attempts = api.notifications.attempts.lock();
    let previous = attempts.insert(name.clone(), delivery.clone()).and_then(|it| it.error);
    api.peers.publish(ATTEMPTS_TOPIC, &*attempts);
    if let Some(error) = delivery.error.as_ref().filter(|_| delivery.error != previous) {
        warn!(receiver = %name, %error, "cannot send a notification");
    }
    Attempt { time, error }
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
    destination.send(&cluster, &machine(api), message, proxy).await
}
