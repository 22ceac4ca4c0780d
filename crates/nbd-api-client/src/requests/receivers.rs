//! The receivers of notifications.

use nbd_api::receiver::{AddReceiver, Delivery, PauseNotifications, Receiver, Receivers};

use super::Deleted;
use crate::{Request, Url};

/// May be repeated.
pub fn add_receiver(body: &AddReceiver) -> Request<Receiver> {
    Request::post(Url::new("/receivers"), body).repeatable()
}

pub fn receivers() -> Request<Receivers> {
    Request::get(Url::new("/receivers"))
}

pub fn remove_receiver(name: &str) -> Request<Deleted> {
    Request::delete(Url::new("/receivers").then(name))
}

pub fn test_receiver(name: &str) -> Request<Delivery> {
    Request::post_empty(Url::new("/receivers").then(name).then("test"))
}

/// May be repeated.
pub fn pause_notifications(body: &PauseNotifications) -> Request<Receivers> {
    Request::post(Url::new("/notifications/pause"), body).repeatable()
}
