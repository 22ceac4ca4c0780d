//! Turns the reasons and warnings of health into problems.

use std::collections::{BTreeMap, BTreeSet};

use nbd_api::text::clipped;
use nbd_api::{ClusterHealth, HealthStatus, HealthWarning};
use serde::{Deserialize, Serialize};

pub(crate) const SHARD_DOWN: &str = "shard_down";
pub(crate) const SHARD_DEGRADED: &str = "shard_degraded";
const NODE_DOWN: &str = "node_down";

const TEXT_BYTES_MAX: usize = 400;

/// What identifies a problem. Its text does not, because that contains ages and amounts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProblemId {
    pub kind: String,
    pub node: Option<String>,
    pub peer: Option<String>,
}

impl ProblemId {
    /// Whether this is the status of shards, and no warning.
    #[must_use]
    pub fn is_status(&self) -> bool {
        self.kind == SHARD_DOWN || self.kind == SHARD_DEGRADED
    }

    /// Whether the shard or node that would report this problem may be down.
    pub(crate) fn may_be_hidden(&self, health: &ClusterHealth) -> bool {
        let mut down = health.shards.iter().flat_map(|shard| &shard.down_nodes);
        let is_concerned = |node: &String| self.node.iter().chain(&self.peer).any(|it| it == node);
        ![SHARD_DOWN, NODE_DOWN].contains(&self.kind.as_str())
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
    for warning in reasons(health).into_iter().chain(health.warnings.iter().cloned()) {
        let HealthWarning { kind, node, peer, message, advice } = warning;
        let id = ProblemId { kind, node, peer };
        let line = |text: &str| clipped(text, TEXT_BYTES_MAX);
        if let Some(known) = all.get_mut(&id) {
            known.message = line(&format!("{}; {message}", known.message));
            // Shards are repaired one after another, and that deserves no message for each.
            known.count += usize::from(id.kind != SHARD_DEGRADED);
        } else {
            let (message, advice) = (line(&message), line(&advice));
            all.insert(id.clone(), Problem { id, message, advice, count: 1 });
        }
    }
    all
}

/// Each lost node is a problem of its own, so that a second one is news.
fn reasons(health: &ClusterHealth) -> Vec<HealthWarning> {
    let warning = |kind: &str, node, message, advice| HealthWarning {
        kind: kind.to_owned(),
        node,
        peer: None,
        message,
        advice,
    };
    let (mut reasons, mut nodes) = (Vec::new(), BTreeSet::new());
    for shard in &health.shards {
        let (kind, status) = match shard.status {
            HealthStatus::Ok => continue,
            HealthStatus::Degraded => (SHARD_DEGRADED, "degraded"),
            HealthStatus::Down => (SHARD_DOWN, "down"),
        };
        let reason = shard.reason.as_deref().unwrap_or("the reason is unknown");
        let message = format!("shard {} is {status}: {reason}", shard.shard);
        let advice = shard.advice.as_deref().unwrap_or("see `nbdctl shard list`");
        reasons.push(warning(kind, None, message, advice.to_owned()));
        nodes.extend(&shard.down_nodes);
    }
    for node in nodes {
        let advice = "start it, or check its log and its network".to_owned();
        reasons.push(warning(
            NODE_DOWN,
            Some(node.clone()),
            format!("node {node} is down"),
            advice,
        ));
    }
    reasons
}
