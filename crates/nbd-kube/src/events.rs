//! Events on pods, which `kubectl describe` shows.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::json;
use tracing::{info, warn};

use crate::api::{Api, namespaced};
use crate::objects::Pod;

/// Kubernetes forgets an event after an hour, so a lasting problem needs new ones.
const REPEAT_AFTER: Duration = Duration::from_mins(5);

/// The most events of one duty within [`REPEAT_AFTER`]. A full cluster fails many volumes at once.
const EVENTS_MAX: usize = 500;

/// Remembers keys for a limited time.
pub(crate) struct Recent {
    period: Duration,
    added_at: BTreeMap<String, Instant>,
}

pub(crate) struct Events {
    api: Api,
    sent: Recent,
}

impl Recent {
    pub(crate) const fn new(period: Duration) -> Self {
        Self { period, added_at: BTreeMap::new() }
    }

    pub(crate) fn has(&mut self, key: &str) -> bool {
        let now = Instant::now();
        self.added_at.retain(|_, added_at| now - *added_at < self.period);
        self.added_at.contains_key(key)
    }

    pub(crate) fn add(&mut self, key: &str) {
        self.added_at.insert(key.to_owned(), Instant::now());
    }
}

impl Events {
    pub(crate) fn new(api: &Api) -> Self {
        Self { api: api.clone(), sent: Recent::new(REPEAT_AFTER) }
    }

    pub(crate) fn warn(&mut self, pod: &Pod, reason: &str, text: &str) {
        self.send("Warning", pod, reason, text);
    }

    pub(crate) fn inform(&mut self, pod: &Pod, reason: &str, text: &str) {
        self.send("Normal", pod, reason, text);
    }

    /// A refused event must not stop a repair, so it is only logged.
    fn send(&mut self, kind: &str, pod: &Pod, reason: &str, text: &str) {
        let about = &pod.metadata;
        let key = format!("{} {reason}", about.uid);
        if self.sent.has(&key) || self.sent.added_at.len() >= EVENTS_MAX {
            return;
        }
        self.sent.add(&key);
        info!(%pod, reason, text, "writing an event");
        let now = format!("{:.0}", Timestamp::now());
        let event = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"generateName": "nbd-kube-"},
            "involvedObject": {
                "apiVersion": "v1",
                "kind": "Pod",
                "namespace": about.namespace,
                "name": about.name,
                "uid": about.uid,
            },
            "source": {"component": "nbd-kube"},
            "type": kind,
            "reason": reason,
            "message": format!("{text:.1000}"),
            "count": 1,
            "firstTimestamp": now,
            "lastTimestamp": now,
        });
        if let Err(error) = self.api.create(&namespaced(&about.namespace, &["events"]), &event) {
            warn!(%pod, %error, "cannot write an event");
        }
    }
}
