//! Says how many copies a shard has, and what the planner does about the missing ones.

use nbd_api::{Member, MemberRole, Node, NodeState, Placement, Plan, PlanObstacle, Shard};
use nbd_model::MoveReason;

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
    let text =
        if plan.actions.iter().any(|it| it.running && it.reason == MoveReason::Repair.as_str()) {
            "A repair is running.".to_owned()
        } else if with_loss.clone().next().is_none() {
            return None;
        } else if placement != Placement::Auto {
            format!("No repair starts by itself, because placement is {}.", placement.as_str())
        } else if !with_loss.all(|shard| has_spare_node(shard, nodes)) {
            "A repair needs one more machine.".to_owned()
        } else {
            let seconds = plan.obstacles.iter().filter_map(|it| it.seconds_left).min()?;
            format!("Repair starts in {}.", seconds.seconds())
        };
    Some(text)
}

/// Merges the obstacles that differ only in their shard. One without a cause keeps its message.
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

/// All but the shard and the seconds, which differ a little between shards.
fn comparable(obstacle: &PlanObstacle) -> Option<[Option<&String>; 3]> {
    let PlanObstacle { node, reason, cause, seconds_left, .. } = obstacle;
    let cause = Some(cause.as_ref()?).filter(|_| seconds_left.is_none());
    Some([node.as_ref(), reason.as_ref(), cause])
}

fn reworded(obstacle: &PlanObstacle, subject: &str) -> Option<String> {
    let cause = obstacle.cause.as_ref()?;
    let (Some(node), Some(reason)) = (&obstacle.node, &obstacle.reason) else {
        return Some(format!("{subject} cannot change, because {cause}"));
    };
    Some(match (reason == MoveReason::Repair.as_str(), obstacle.seconds_left) {
        (true, Some(left)) => {
            format!("the repair of {subject} waits {} for {node} to return", left.seconds())
        }
        (true, None) => {
            format!("the copies of {subject} on {node} cannot be replaced, because {cause}")
        }
        (false, _) => format!("{subject} cannot leave node {node} ({reason}), because {cause}"),
    })
}
