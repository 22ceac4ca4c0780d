//! Turns the reasons and warnings of health into problems.

use std::collections::BTreeMap;

use nbd_api::text::clipped;
use nbd_api::{ClusterHealth, HealthStatus, HealthWarning, ShardHealth, WarningKind};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

const TEXT_BYTES_MAX: usize = 400;
const MACHINE_BYTES_MAX: usize = 100;
const NAMES_MAX: usize = 10;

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
    /// Short hashes of the volumes, in order, if health has named all of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) names: Vec<u16>,
    /// The machine that reaches no majority. It cannot know whether the shards work for others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) seen_by: Option<String>,
}

impl Problem {
    pub(crate) fn has_extent_of(&self, other: &Self) -> bool {
        self.count == other.count && self.names == other.names
    }

    /// Whether somebody who knows `earlier` needs a message. A shrinking warning deserves none.
    #[must_use]
    pub fn is_news_after(&self, earlier: &Self) -> bool {
        let is_new = |name| !earlier.names.is_empty() && !earlier.names.contains(name);
        self.count > earlier.count
            || (self.count < earlier.count && self.id.is_status())
            || self.names.iter().any(is_new)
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
    // A machine is not cut off if only its own node is silent.
    let is_own = |node: &String| {
        let mut disks = health.disk_outages.iter().filter(|it| it.machine == machine);
        node == machine || disks.any(|it| it.node == *node)
    };
    let may_be_cut_off =
        |it: &ShardHealth| lacks_leader(it) && !matches!(&it.down_nodes[..], [one] if is_own(one));
    let is_alone = health.shards.iter().any(|it| it.shard == 0 && may_be_cut_off(it));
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
    let volumes = warnings.iter().flat_map(|it| &it.volumes);
    let hashes = volumes.filter_map(|it| u16::try_from(xxh3_64(it.as_bytes()) >> 48).ok());
    let mut names = Vec::from_iter(hashes.take(NAMES_MAX));
    names.sort_unstable();
    if names.len() != count {
        names.clear();
    }
    let (message, advice) = (line(&messages.join("; ")), line(advice));
    Problem { id, message, advice, count, names, seen_by: None }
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
