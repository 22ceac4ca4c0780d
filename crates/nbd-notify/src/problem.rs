//! Turns the reasons and warnings of health into problems.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use nbd_api::text::clipped;
use nbd_api::{ClusterHealth, HealthStatus, HealthWarning, ShardHealth, WarningKind};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

const TEXT_BYTES_MAX: usize = 400;
const MACHINE_BYTES_MAX: usize = 100;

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
    /// The number of volumes or warnings with this ID, or of shards that are down.
    pub count: usize,
    /// Stands for the names of the volumes, if health has named all of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) digest: Option<u32>,
    /// The machine that reaches no majority. It cannot know whether the shards work for others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) seen_by: Option<String>,
}

impl Problem {
    pub(crate) fn has_extent_of(&self, other: &Self) -> bool {
        (self.count, self.digest) == (other.count, other.digest)
    }

    /// Whether somebody who knows `earlier` needs a message. A shrinking warning deserves none.
    #[must_use]
    pub fn is_news_after(&self, earlier: &Self) -> bool {
        match self.count.cmp(&earlier.count) {
            Ordering::Greater => true,
            Ordering::Less => self.id.is_status(),
            Ordering::Equal => self.digest.zip(earlier.digest).is_some_and(|(a, b)| a != b),
        }
    }
}

/// The problems in `health`, which the control API of `machine` has collected.
pub(crate) fn problems(health: &ClusterHealth, machine: &str) -> BTreeMap<ProblemId, Problem> {
    let mut groups = BTreeMap::<ProblemId, Vec<HealthWarning>>::new();
    for warning in health.problems() {
        let HealthWarning { kind, node, peer, .. } = warning.clone();
        groups.entry(ProblemId { kind, node, peer }).or_default().push(warning);
    }
    // Only a leader reports the spare voters.
    let lacks_leader =
        |it: &ShardHealth| it.status == HealthStatus::Down && it.spare_voters.is_none();
    let is_alone = health.shards.iter().any(|it| it.shard == 0 && lacks_leader(it));
    let problem = |(id, warnings): (ProblemId, Vec<HealthWarning>)| {
        let problem = combine(id.clone(), &warnings);
        (id, if is_alone { as_seen_alone(problem, health, machine) } else { problem })
    };
    groups.into_iter().map(problem).collect()
}

fn combine(id: ProblemId, warnings: &[HealthWarning]) -> Problem {
    let messages = Vec::from_iter(warnings.iter().map(|it| it.message.as_str()));
    let advice = warnings.first().map_or("", |it| &it.advice);
    let count = warnings.iter().map(|it| it.volume_count.unwrap_or(1)).fold(0, u64::saturating_add);
    // Shards are repaired one after another, and that deserves no message for each.
    let count = if id.is(WarningKind::ShardDegraded) { 1 } else { count };
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let mut names = Vec::from_iter(warnings.iter().flat_map(|it| it.volumes.clone()));
    names.sort_unstable();
    let digest = u32::try_from(xxh3_64(names.join("\n").as_bytes()) >> 32).ok();
    let digest = digest.filter(|_| names.len() == count);
    let (message, advice) = (line(&messages.join("; ")), line(advice));
    Problem { id, message, advice, count, digest, seen_by: None }
}

/// A machine that is cut off sees the same as one whose cluster is down. So it may claim no outage,
/// and its advice must do no harm to a cluster that works.
fn as_seen_alone(problem: Problem, health: &ClusterHealth, machine: &str) -> Problem {
    let machine = clipped(machine, MACHINE_BYTES_MAX);
    if let Some(node) = problem.id.node.as_ref().filter(|_| problem.id.is(WarningKind::NodeDown)) {
        return Problem { message: format!("node {node} does not answer {machine}"), ..problem };
    }
    if !problem.id.is(WarningKind::ShardDown) {
        return problem;
    }
    let down = health.shards.iter().filter(|shard| shard.status == HealthStatus::Down);
    let down = Vec::from_iter(down.map(|it| format!("shard {} is down or out of reach", it.shard)));
    let message = line(&format!("{}: {machine} cannot reach a majority", down.join("; ")));
    let advice = format!(
        "run `nbdctl health` on another machine. If the cluster works there, check the network \
         of {machine}. Otherwise start the machines that are down"
    );
    Problem { message, advice, seen_by: Some(machine), ..problem }
}

fn line(text: &str) -> String {
    clipped(text, TEXT_BYTES_MAX)
}
