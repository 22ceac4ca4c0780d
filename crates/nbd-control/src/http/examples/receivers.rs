//! The examples for notifications.

use nbd_api::enrolment::Secret;
use nbd_api::receiver::*;

use super::{Example, example, timestamp};

pub(super) fn examples() -> [Example; 5] {
    // Tools send the examples to real clusters, so this one names no other machine.
    let (server, format) = ("http://127.0.0.1:9", ReceiverFormat::Json);
    let request = AddReceiver {
        name: "ops".into(),
        url: Secret(format!("{server}/alerts")),
        format: Some(format),
        to: Vec::new(),
        from: None,
        heartbeat_seconds: None,
        ca_certificates: None,
    };
    let delivery = Delivery { time: timestamp().unwrap_or_default(), error: None };
    let receiver = Receiver {
        name: "ops".into(),
        server: server.into(),
        format,
        to: Vec::new(),
        heartbeat_seconds: None,
        last_delivery: Some(delivery.clone()),
    };
    let all = Receivers { items: vec![receiver.clone()], paused_until: timestamp() };
    [
        example("addReceiver").sends(&request).gets(&receiver),
        example("listReceivers").gets(&all),
        example("removeReceiver").with("name", "ops"),
        example("testReceiver").with("name", "ops").gets(&delivery),
        example("pauseNotifications").sends(&PauseNotifications { seconds: 7200 }).gets(&all),
    ]
}
