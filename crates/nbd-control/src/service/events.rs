//! Records the changes that callers make.

use nbd_api::Timestamp;
use nbd_rpc::v1;

use super::problem::shortened;
use super::scope::Scope;
use super::state::Api;

/// A message quotes at most this much of a name.
const NAME_CHARS_MAX: usize = 100;

impl Scope {
    /// Records a change that the caller has made. The response does not wait for the nodes.
    pub(crate) fn record(&self, event: v1::Event) {
        if self.is_recorded {
            self.record_as(self.caller.to_string(), event);
        }
    }
}

impl Api {
    /// `user` is empty if the cluster has acted by itself.
    pub(crate) fn record_as(&self, user: String, event: v1::Event) {
        if self.records_events {
            let time_us = micros(Timestamp::now());
            let event = v1::Event { time_us, id: rand::random(), user, ..event };
            let cluster = self.cluster.clone();
            self.shutdown.spawn(async move { cluster.add_event(event).await });
        }
    }
}

/// How a message about the volume `subject` names the volume `other`. The project of `subject`
/// reads the message, and must not learn the names of other projects.
pub(crate) fn name_beside(subject: &str, other: &str) -> String {
    let project = |name: &str| name.split_once('/').map(|(project, _)| project.to_owned());
    if project(subject).is_some() && project(subject) != project(other) {
        return "a name outside its project".to_owned();
    }
    format!("{:?}", shortened(other, NAME_CHARS_MAX))
}

pub(crate) fn micros(time: Timestamp) -> u64 {
    u64::try_from(time.as_microsecond()).unwrap_or(0)
}
