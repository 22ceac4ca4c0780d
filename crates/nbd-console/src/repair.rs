//! Words what the planner does about lost copies, and what blocks it.

use nbd_api::{ClusterHealth, Plan, PlanObstacle, RepairState};
use nbd_model::MoveReason;

use crate::format::{Number as _, shards};

/// An obstacle of the plan, for all shards that have it.
pub(crate) struct Obstacle {
    pub(crate) message: String,
    pub(crate) needs_operator: bool,
}

/// What happens next to the lost replicas. `None` if there are none, or health does not tell.
pub(crate) fn outlook(health: &ClusterHealth, plan: &Plan) -> Option<String> {
    Some(match health.shards.iter().filter_map(|shard| shard.repair).min()? {
        RepairState::Running => "A repair is running.".to_owned(),
        RepairState::NotAutomatic => {
            let placement = plan.settings.placement.as_str();
            format!("No repair starts by itself, because placement is {placement}.")
        }
        RepairState::NeedsMachine => "A repair needs one more machine.".to_owned(),
        RepairState::Waiting | RepairState::Other => {
            let seconds = health.shards.iter().filter_map(|shard| shard.repair_in_seconds).min()?;
            format!("Repair starts in {}.", seconds.seconds())
        }
    })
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

/// All but the shard and the seconds, which differ a little between shards.
fn comparable(obstacle: &PlanObstacle) -> Option<[Option<&String>; 3]> {
    let PlanObstacle { node, reason, cause, seconds_left, needs_operator, .. } = obstacle;
    let cause = Some(cause.as_ref()?).filter(|_| seconds_left.is_none() || *needs_operator);
    Some([node.as_ref(), reason.as_ref(), cause])
}

fn reworded(obstacle: &PlanObstacle, subject: &str) -> Option<String> {
    let cause = obstacle.cause.as_ref()?;
    let (Some(node), Some(reason)) = (&obstacle.node, &obstacle.reason) else {
        return Some(format!("{subject} cannot change, because {cause}"));
    };
    let wait = obstacle.seconds_left.filter(|_| !obstacle.needs_operator);
    Some(match (reason == MoveReason::Repair.as_str(), wait) {
        (true, Some(left)) => {
            format!("the repair of {subject} waits {} for {node} to return", left.seconds())
        }
        (true, None) => {
            format!("the copies of {subject} on {node} cannot be replaced, because {cause}")
        }
        (false, _) => format!("{subject} cannot leave node {node} ({reason}), because {cause}"),
    })
}
