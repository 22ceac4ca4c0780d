//! What a receiver is told, as text and as JSON.

use nbd_api::{HealthStatus, Timestamp, WarningKind};
use serde::Serialize;
use serde_json::{Value, json};

use crate::problem::Problem;
use crate::send_error::Recipients;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    Problem,
    Resolved,
    Reminder,
    Test,
    Heartbeat,
}

/// In the order in which a message lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum State {
    New,
    Ended,
    Continuing,
}

#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) problem: Problem,
    pub(crate) state: State,
    pub(crate) first_reported: Timestamp,
}

impl Item {
    fn json(&self) -> Value {
        let Problem { id, message, advice, count, .. } = &self.problem;
        json!({
            "kind": id.kind,
            "node": id.node,
            "peer": id.peer,
            "message": message,
            "advice": advice,
            "count": count,
            "state": self.state,
            "first_reported": self.first_reported,
        })
    }

    fn text(&self) -> String {
        let Self { problem: Problem { message, advice, .. }, state, first_reported } = self;
        match state {
            State::New => format!("Problem: {message}\n  What to do: {advice}\n"),
            State::Ended => format!("Ended: {message}\n"),
            State::Continuing => {
                format!("Since {first_reported:.0}: {message}\n  What to do: {advice}\n")
            }
        }
    }
}

/// One message for one receiver.
#[derive(Debug)]
pub struct Message {
    pub(crate) kind: Kind,
    pub(crate) items: Vec<Item>,
    /// The revision of the journal that it describes.
    pub(crate) revision: u64,
    /// The other recipients of the mail have it already.
    pub(crate) only_to: Option<Recipients>,
}

impl Message {
    #[must_use]
    pub const fn test() -> Self {
        Self { kind: Kind::Test, items: Vec::new(), revision: 0, only_to: None }
    }

    #[must_use]
    pub const fn heartbeat() -> Self {
        Self { kind: Kind::Heartbeat, items: Vec::new(), revision: 0, only_to: None }
    }

    fn open(&self) -> impl Iterator<Item = &Item> {
        self.items.iter().filter(|item| item.state != State::Ended)
    }

    /// The machine that reports an outage without knowing whether only it is cut off.
    fn lone_witness(&self) -> Option<&str> {
        self.open().find_map(|item| item.problem.seen_by.as_deref())
    }

    /// `None` if the message is not about problems.
    pub(crate) fn status(&self) -> Option<HealthStatus> {
        let status = |item: &Item| match item.problem.id.kind.parse() {
            _ if item.state == State::Ended => HealthStatus::Ok,
            Ok(WarningKind::ShardDown) => HealthStatus::Down,
            Ok(WarningKind::ShardDegraded) => HealthStatus::Degraded,
            _ => HealthStatus::Ok,
        };
        self.items.iter().map(status).max()
    }

    /// It goes into headers, so it has only printable ASCII, and no text of a problem.
    pub(crate) fn title(&self, cluster: &str) -> String {
        let state = match (self.status(), self.open().count()) {
            (Some(HealthStatus::Down), _) => match self.lone_witness() {
                Some(machine) => format!("no majority in reach of {}", machine.escape_default()),
                None => "down".to_owned(),
            },
            (Some(HealthStatus::Degraded), _) => "degraded".to_owned(),
            (_, 0) => "ok again".to_owned(),
            (_, 1) => "1 warning".to_owned(),
            (_, count) => format!("{count} warnings"),
        };
        let news = match self.kind {
            Kind::Test => "test".to_owned(),
            Kind::Heartbeat => "heartbeat".to_owned(),
            Kind::Reminder => format!("still {state}"),
            Kind::Resolved if self.open().count() > 0 => format!("partly resolved, now {state}"),
            Kind::Problem | Kind::Resolved => state,
        };
        format!("Cinderblock cluster {}: {news}", cluster.escape_default())
    }

    fn meaning(&self) -> String {
        if let Some(machine) = self.lone_witness() {
            return format!(
                "{machine} cannot reach a majority of the cluster. It cannot tell whether only it \
                 is cut off, or whether requests wait."
            );
        }
        let meaning = match self.status() {
            None if self.kind == Kind::Test => "Messages of this cluster reach you.",
            None => "A control API of this cluster is running.",
            Some(HealthStatus::Down) => {
                "The volumes of a shard that is down cannot be read or written. Requests wait."
            }
            Some(HealthStatus::Degraded) => {
                "All volumes are served, but some have fewer healthy replicas than they should."
            }
            Some(HealthStatus::Ok) => "The replicas of all volumes are healthy.",
        };
        meaning.to_owned()
    }

    /// The whole message as plain text.
    pub(crate) fn text(&self, cluster: &str) -> String {
        self.text_within(cluster, usize::MAX, |text| text)
    }

    /// Leaves out the last problems if the escaped text would exceed `bytes_max`.
    pub(crate) fn text_within(
        &self,
        cluster: &str,
        bytes_max: usize,
        escape: fn(String) -> String,
    ) -> String {
        const MORE: &str = "More problems do not fit into this message.\n";
        const END: &str = "For the present state, run: nbdctl health\n";
        let mut text = escape(format!("{}\n{}\n\n", self.title(cluster), self.meaning()));
        for item in &self.items {
            let lines = escape(item.text());
            if text.len() + lines.len() + MORE.len() + END.len() > bytes_max {
                text += MORE;
                break;
            }
            text += &lines;
        }
        text + END
    }

    pub(crate) fn json(&self, cluster: &str, sender: &str) -> Value {
        json!({
            "cluster": cluster,
            "sender": sender,
            "kind": self.kind,
            "status": self.status(),
            "title": self.title(cluster),
            "text": self.text(cluster),
            "problems": Vec::from_iter(self.items.iter().map(Item::json)),
        })
    }
}
