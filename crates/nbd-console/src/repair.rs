//! Says how many copies a shard has, and what the planner does about the missing ones.

use nbd_api::{Member, MemberRole, Node, NodeState, Placement, Plan, PlanObstacle, Shard};

use crate::format::{Number as _, shards};

/// The copies of a shard's volumes. A replica that does not vote yet is no copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Copies {
    pub(crate) working: usize,
    pub(crate) wanted: usize,
}

/// An obstacle of the plan, for all shards that have it.
pub(crate) struct Obstacle {
    pub(crate) message: String,
    pub(crate) needs_operator: bool,
}

impl Copies {
    pub(crate) fn of(shard: &Shard, plan: Option<&Plan>) -> Self {
        let voters = shard.members.iter().filter(|it| it.role != MemberRole::Learner);
        let least = plan.map_or(0, |plan| plan.settings.replicas as usize);
        let working = voters.clone().filter(|it| is_working(it)).count();
        Self { working, wanted: voters.count().max(least) }
    }
}

/// What happens next to the shards that lack copies. `None` if the plan does not tell.
pub(crate) fn outlook(plan: &Plan, lacking: &[&Shard], nodes: &[Node]) -> Option<String> {
    let has_lost = |shard: &&&Shard| shard.members.iter().any(|member| !member.alive);
    let (mut with_loss, placement) = (lacking.iter().filter(has_lost), plan.settings.placement);
    let text = if plan.actions.iter().any(|it| it.running && it.reason == "repair") {
        "A repair is running.".to_owned()
    } else if with_loss.clone().next().is_none() {
        return None;
    } else if placement != Placement::Auto {
        format!("No repair starts by itself, because placement is {}.", placement.as_str())
    } else if !with_loss.all(|shard| has_spare_node(shard, nodes)) {
        "A repair needs one more machine.".to_owned()
    } else {
        let seconds = plan.obstacles.iter().filter_map(seconds_left).min()?;
        format!("Repair starts in {}.", seconds.seconds())
    };
    Some(text)
}

/// Merges the obstacles that differ only in their shard. A message of an unknown form stays as it
/// is.
pub(crate) fn obstacles(plan: &Plan) -> Vec<Obstacle> {
    let mut groups: Vec<(&PlanObstacle, Vec<u32>)> = Vec::new();
    for obstacle in &plan.obstacles {
        let own = comparable(obstacle);
        match groups.iter_mut().find(|(first, _)| own.is_some() && comparable(first) == own) {
            Some((_, numbers)) => numbers.extend(obstacle.shard),
            None => groups.push((obstacle, Vec::from_iter(obstacle.shard))),
        }
    }
    let merged = |(first, numbers): (&PlanObstacle, Vec<u32>)| Obstacle {
        message: reworded(first, &shards(&numbers)).unwrap_or_else(|| first.message.clone()),
        needs_operator: first.needs_operator,
    };
    groups.into_iter().map(merged).collect()
}

const fn is_working(member: &Member) -> bool {
    member.alive && !member.stalled && !member.diverged && member.resync.is_none()
}

/// The planner looks for a target only after its wait, so the plan cannot tell this earlier.
fn has_spare_node(shard: &Shard, nodes: &[Node]) -> bool {
    let hosts = |node: &&Node| shard.members.iter().any(|it| it.alive && it.node == node.node);
    let taken = Vec::from_iter(nodes.iter().filter(hosts).map(|node| &node.zone));
    nodes.iter().any(|node| {
        node.state == NodeState::Up
            && !node.cordoned
            && !node.leaving
            && !taken.contains(&&node.zone)
    })
}

/// How long the planner still waits for a silent node. Only the message has this time. It cannot be
/// computed, because a new planner begins the wait again.
fn seconds_left(obstacle: &PlanObstacle) -> Option<u64> {
    let (_, time) = obstacle.message.rsplit_once("wait ")?;
    time.strip_suffix(" s").filter(|_| obstacle.kind == "may_return")?.parse().ok()
}

/// What follows "shard N cannot", without the seconds, which differ a little between shards.
fn comparable(obstacle: &PlanObstacle) -> Option<&str> {
    let rest = obstacle.message.strip_prefix(&format!("shard {} cannot ", obstacle.shard?))?;
    let without_time = seconds_left(obstacle).and_then(|_| rest.rsplit_once(", or wait "));
    Some(without_time.map_or(rest, |(start, _)| start))
}

fn reworded(obstacle: &PlanObstacle, subject: &str) -> Option<String> {
    let rest = comparable(obstacle)?;
    let repair = rest.strip_prefix("leave node ").and_then(|it| it.split_once(" (repair), "));
    Some(match (repair, seconds_left(obstacle)) {
        (Some((node, _)), Some(left)) => {
            format!("the repair of {subject} waits {} for {node} to return", left.seconds())
        }
        (Some((node, cause)), None) => {
            format!("the copies of {subject} on {node} cannot be replaced, {cause}")
        }
        (None, _) => format!("{subject} cannot {rest}"),
    })
}
