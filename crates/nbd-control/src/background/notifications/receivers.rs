//! Adds, lists, tests and removes receivers.

use std::sync::Arc;
use std::time::Duration;

use nbd_api::Timestamp;
use nbd_api::receiver::{AddReceiver, Delivery, Receiver, Receivers};
use nbd_model::EventKind;
use nbd_model::cluster_map::RECORD_BYTES_MAX;
use nbd_notify::{Destination, Journal, Message, SendError};
use nbd_rpc::v1::Event;
use tokio::time::timeout;

use super::sending::{self, Attempt};
use super::{ATTEMPTS_TOPIC, Attempts, Notifications, StoredReceiver, journal, purpose};
use crate::background::{Background, Context};
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;

const RECEIVERS_MAX: usize = 16;

/// The HTTP server closes a connection that is idle for 30 s.
const TEST_PATIENCE: Duration = Duration::from_secs(27);

/// What a record has left beside a full journal and its small fields.
const RECEIVERS_BYTES_MAX: usize = RECORD_BYTES_MAX - Journal::BYTES_MAX - 1024;

pub(crate) async fn add(api: &Scope, mut settings: AddReceiver) -> Result<Receiver, ErrorResponse> {
    let destination = Destination::new(&settings)
        .map_err(|error| ErrorResponse::invalid(&format!("/{}", error.field), error.detail))?;
    settings.format = Some(destination.format());
    let (name, purpose) = (&settings.name, purpose(&settings.name));
    let public = Receiver {
        name: name.clone(),
        server: destination.server(),
        format: destination.format(),
        to: settings.to.clone(),
        heartbeat_seconds: settings.heartbeat_seconds,
        last_delivery: None,
    };
    let new = StoredReceiver { public, settings: api.seal(&purpose, &settings)? };
    let is_new = api.change_stored(|record: &mut Notifications| {
        // A receiver whose key is lost gets replaced.
        if let Some(old) = record.receivers.get(name)
            && let Ok(old) = api.unseal::<AddReceiver>(&purpose, &old.settings)
        {
            if old == settings {
                return Ok(false);
            }
            return Err(ErrorResponse::conflict(format!(
                "the receiver {name} exists with other settings: run `nbdctl notify rm {name}`"
            )));
        }
        record.receivers.insert(name.clone(), new.clone());
        record.journal.add_receiver(name);
        check_room(record).map(|()| true)
    });
    if is_new.await? {
        api.record(Event::of(EventKind::ReceiverAdded, format!("added the receiver {name}")));
    }
    Ok(new.public)
}

fn check_room(record: &Notifications) -> Result<(), ErrorResponse> {
    let bytes = serde_json::to_vec(&record.receivers).map_or(usize::MAX, |json| json.len());
    if record.receivers.len() > RECEIVERS_MAX || bytes > RECEIVERS_BYTES_MAX {
        return Err(ErrorResponse::conflict(format!(
            "a cluster has room for {RECEIVERS_MAX} receivers, with {RECEIVERS_BYTES_MAX} bytes of \
             settings in total: remove one with `nbdctl notify rm`"
        )));
    }
    Ok(())
}

pub(crate) fn list(api: &Background) -> Receivers {
    let record = api.stored::<Notifications>();
    let notes = api.peers.notes::<Attempts>(ATTEMPTS_TOPIC);
    let last_delivery = |name: &str| {
        let noted = journal::read(api, |journal, _| journal.delivery(name).cloned())?;
        // The journal decides whether it works, because the clocks of the senders may differ.
        let attempts = notes.iter().filter_map(|(_, attempts)| attempts.get(name));
        let alike = attempts.filter(|it| it.error.is_some() == noted.error.is_some());
        alike.chain([&noted]).max_by_key(|it| it.time).cloned()
    };
    let view = |StoredReceiver { public, .. }: &StoredReceiver| Receiver {
        last_delivery: last_delivery(&public.name),
        ..public.clone()
    };
    Receivers { items: record.receivers.values().map(view).collect(), paused_until: record.pause() }
}

pub(crate) async fn remove(api: &Scope, name: &str) -> Result<(), ErrorResponse> {
    api.change_stored(|record: &mut Notifications| {
        record.journal.remove_receiver(name);
        record.receivers.remove(name).map(drop).ok_or_else(unknown)
    })
    .await?;
    api.record(Event::of(EventKind::ReceiverRemoved, format!("removed the receiver {name}")));
    Ok(())
}

/// A slow mail server can take longer than a request may. The delivery then goes on by itself.
pub(crate) async fn test(api: &Arc<Background>, name: &str) -> Result<Delivery, ErrorResponse> {
    let receiver = api.stored::<Notifications>().receivers.get(name).ok_or_else(unknown)?.clone();
    let background = Arc::clone(api);
    let delivery = async move { sending::deliver(&background, &receiver, &Message::test()).await };
    let task = api.shutdown.spawn(api.shutdown.token().run_until_cancelled_owned(delivery));
    let Ok(Ok(Some(Attempt { time, error }))) = timeout(TEST_PATIENCE, task).await else {
        let error = format!(
            "the server has not answered within {} s, but the delivery goes on: \
             `nbdctl notify list` will show its result",
            TEST_PATIENCE.as_secs()
        );
        return Ok(Delivery { time: Timestamp::now(), error: Some(error) });
    };
    let describe = |SendError { cause, answer, .. }| match answer {
        Some(answer) => format!("{cause}; it says: {answer}"),
        None => cause,
    };
    Ok(Delivery { time, error: error.map(describe) })
}

/// `None` ends a pause.
pub(crate) async fn pause(
    api: &Context,
    end: Option<Timestamp>,
) -> Result<Receivers, ErrorResponse> {
    let change = api.change_stored(|record: &mut Notifications| {
        let was_paused = record.pause().is_some();
        record.paused_until = end;
        Ok(was_paused)
    });
    let was_paused = change.await?;
    if let Some(end) = end {
        let message = format!("paused notifications until {end:.0}");
        api.record(Event::of(EventKind::NotificationsPaused, message));
    } else if was_paused {
        api.record(Event::of(EventKind::NotificationsResumed, "resumed notifications"));
    }
    Ok(Receivers { paused_until: end, ..list(&api.background) })
}

fn unknown() -> ErrorResponse {
    ErrorResponse::not_found("no receiver has this name: see `nbdctl notify list`")
}
