//! Turns the reasons and warnings of health into problems.

use std::collections::BTreeMap;

use nbd_api::text::clipped;
use nbd_api::{ClusterHealth, HealthStatus, HealthWarning, WarningKind};
use serde::{Deserialize, Serialize};

const TEXT_BYTES_MAX: usize = 400;

/// What identifies a problem. Its text does not, because that contains ages and amounts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProblemId {
    pub kind: String,
    pub node: Option<String>,
    pub peer: Option<String>,
}

impl ProblemId {
    pub(crate) fn is(&self, kind: WarningKind) -> bool {
        self.kind.parse() == Ok(kind)
    }

    /// Whether this is the status of shards, and no warning.
    #[must_use]
    pub fn is_status(&self) -> bool {
        self.is(WarningKind::ShardDown) || self.is(WarningKind::ShardDegraded)
    }

    /// Whether the shard or node that would report this problem may be down.
    pub(crate) fn may_be_hidden(&self, health: &ClusterHealth) -> bool {
        let mut down = health.shards.iter().flat_map(|shard| &shard.down_nodes);
        let is_concerned = |node: &String| self.node.iter().chain(&self.peer).any(|it| it == node);
        !self.is(WarningKind::ShardDown)
            && !self.is(WarningKind::NodeDown)
            && (health.status == HealthStatus::Down || down.any(is_concerned))
    }
}

/// Something that is wrong. Its texts are single lines of limited length.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    #[serde(flatten)]
    pub id: ProblemId,
    pub message: String,
    pub advice: String,
    /// The number of warnings with this ID, or of shards that are down. A change of it is news.
    pub count: usize,
}

pub(crate) fn problems(health: &ClusterHealth) -> BTreeMap<ProblemId, Problem> {
    let mut all = BTreeMap::<ProblemId, Problem>::new();
    for warning in health.problems() {
        let HealthWarning { kind, node, peer, message, advice, .. } = warning;
        let id = ProblemId { kind, node, peer };
        let line = |text: &str| clipped(text, TEXT_BYTES_MAX);
        if let Some(known) = all.get_mut(&id) {
            known.message = line(&format!("{}; {message}", known.message));
            // Shards are repaired one after another, and that deserves no message for each.
            known.count += usize::from(!id.is(WarningKind::ShardDegraded));
        } else {
            let (message, advice) = (line(&message), line(&advice));
            all.insert(id.clone(), Problem { id, message, advice, count: 1 });
        }
    }
    all
}
