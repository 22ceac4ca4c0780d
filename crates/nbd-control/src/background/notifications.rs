//! Tells receivers about the problems of the cluster.
//!
//! Each control API watches health, and one writes the changes into the journal ([`watch`]). Any
//! control API then takes the lease of a receiver, and sends what is due ([`sending`]). One that
//! cannot write to shard 0 continues with its own copy of the journal ([`journal`]).

mod journal;
pub(crate) mod receivers;
mod sending;
mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_api::receiver::{Delivery, Receiver};
use nbd_api::{HealthWarning, Timestamp, WarningKind};
use nbd_model::cluster_map::RecordKind;
use nbd_notify::{Journal, Problem};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::background::Background;
use crate::service::records::Record;
use crate::service::sealing::Sealed;

/// The topic under which a control API publishes its [`Attempts`].
const ATTEMPTS_TOPIC: &str = "deliveries";

/// The last attempt for each receiver. The journal lacks repeated failures and heartbeats.
type Attempts = BTreeMap<String, Delivery>;

/// What only this process knows.
#[derive(Debug, Default)]
pub(crate) struct State {
    unsaved: Mutex<Option<journal::Unsaved>>,
    /// The problems with their latest texts.
    latest: Mutex<Vec<Problem>>,
    attempts: Mutex<Attempts>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Notifications {
    receivers: BTreeMap<String, StoredReceiver>,
    paused_until: Option<Timestamp>,
    journal: Journal,
}

impl Record for Notifications {
    const KIND: RecordKind = RecordKind::Notifications;
}

impl Notifications {
    /// The end of the present pause.
    fn pause(&self) -> Option<Timestamp> {
        self.paused_until.filter(|end| *end > Timestamp::now())
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct StoredReceiver {
    /// Without its last delivery.
    public: Receiver,
    /// The request that has added it.
    settings: Sealed,
}

fn purpose(name: &str) -> String {
    format!("receiver {name}")
}

/// The requests that have added the receivers. Leaves out those of a lost sealing key.
pub(super) fn settings(api: &Background) -> Vec<nbd_api::receiver::AddReceiver> {
    let record = api.stored::<Notifications>();
    let all = record.receivers.iter();
    all.filter_map(|(name, it)| api.unseal(&purpose(name), &it.settings).ok()).collect()
}

fn has_receivers(api: &Background) -> bool {
    !api.stored::<Notifications>().receivers.is_empty()
}

/// What messages call this machine.
fn machine(api: &Background) -> String {
    let own = api.tls.as_ref().and_then(nbd_tls::Tls::certificate);
    // `init` and `join` name the certificate after the machine.
    let prefix = format!("{}.", nbd_ca::CONTROL);
    let joined = own.as_ref().and_then(|own| own.identity.name.strip_prefix(&prefix));
    joined.unwrap_or_else(|| api.peers.name()).to_owned()
}

/// Watches and sends until the process stops.
pub(crate) async fn run(api: &Arc<Background>) {
    tokio::select! {
        () = api.shutdown.started() => {}
        () = watch::run(api) => {}
        () = sending::run(api) => {}
    }
}

/// One warning for each receiver whose last delivery has failed.
pub(crate) fn warnings(api: &Background) -> Vec<HealthWarning> {
    let describe = |Receiver { name, last_delivery, .. }: Receiver| {
        let error = last_delivery?.error?;
        let message = format!("notifications to the receiver {name} fail: {error}");
        let advice = format!(
            "repair it and run `nbdctl notify test {name}`, or run `nbdctl notify rm {name}`"
        );
        Some(HealthWarning::new(WarningKind::ReceiverFailing, message, advice).of_peer(&name))
    };
    receivers::list(api).items.into_iter().filter_map(describe).collect()
}
