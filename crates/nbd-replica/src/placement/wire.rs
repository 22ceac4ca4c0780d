//! Converts between the planner's types and their messages.

use std::time::Duration;

use nbd_model::{ClusterMap, LogIndex, MapNode, MoveReason, NodeName, Placement, ShardId, Term};
use nbd_placement::{
    Action, Blocker, MemberReport, MoveReport, NodeReport, Obstacle, Plan, Planner, ReplicaReport,
    RunningMove, RunningSplit, ShardReport, SplitReason,
};
use nbd_rpc::identity::{node_name, replica_id};
use nbd_rpc::v1::planned_action::Kind;
use nbd_rpc::{CallRefusal, v1};

pub(super) fn report(report: &v1::NodeReport) -> Result<NodeReport, CallRefusal> {
    let replica = |&v1::ReplicaUsage { shard, bytes, progress, has_stopped }| ReplicaReport {
        shard: ShardId(shard),
        bytes,
        progress,
        has_stopped,
    };
    Ok(NodeReport {
        node: node_name(&report.node)?,
        capacity_bytes: report.capacity_bytes,
        free_bytes: report.free_bytes.min(report.capacity_bytes),
        is_disk_hung: report.is_disk_hung,
        declines_leadership: report.declines_leadership,
        replicas: report.replicas.iter().map(replica).collect(),
        led: report.led.iter().map(shard).collect::<Result<_, _>>()?,
    })
}

fn shard(led: &v1::LedShard) -> Result<ShardReport, CallRefusal> {
    let names = |names: &[String]| names.iter().map(|it| node_name(it)).collect::<Result<_, _>>();
    Ok(ShardReport {
        shard: ShardId(led.shard),
        term: Term(led.term),
        applied: LogIndex(led.applied),
        bytes: led.bytes,
        writes_per_second: led.writes_per_second,
        members: led.members.iter().map(member).collect::<Result<_, _>>()?,
        moves: led.moves.iter().map(running_move).collect::<Result<_, _>>()?,
        cordoned: names(&led.cordoned)?,
        preferred_leaders: names(&led.preferred_leaders)?,
        splits: led.splits.iter().map(|origin| ShardId(origin.shard)).collect(),
        is_splitting: led.is_splitting,
        can_split: led.can_split,
    })
}

fn member(member: &v1::LedMember) -> Result<MemberReport, CallRefusal> {
    Ok(MemberReport {
        replica: replica_id(member.replica)?,
        node: node_name(&member.node)?,
        is_voter: member.is_voter,
        has_caught_up: member.has_caught_up,
        silent_for: member.silent_ms.map(Duration::from_millis),
    })
}

fn running_move(step: &v1::RunningMove) -> Result<MoveReport, CallRefusal> {
    Ok(MoveReport {
        old: replica_id(step.old)?,
        new: replica_id(step.new)?,
        from: node_name(&step.from)?,
        to: node_name(&step.to)?,
        reason: MoveReason::from_number(step.reason),
        is_outpaced: step.is_outpaced,
    })
}

pub(super) fn plan(map: &ClusterMap, planner: &Planner, now: Duration, plan: &Plan) -> v1::Plan {
    let node = |(name, node): (&NodeName, &MapNode)| v1::PlannedNode {
        node: name.to_string(),
        zone: node.zone.to_string(),
        is_leaving: node.is_leaving,
        silent_ms: planner.silent_for(now, name).map(millis),
        capacity_bytes: planner.node(name).map_or(0, |report| report.capacity_bytes),
        free_bytes: planner.node(name).map_or(0, |report| report.free_bytes),
    };
    let running = |step: &RunningMove| v1::PlannedAction {
        kind: Kind::Move.into(),
        shard: step.shard.0,
        from: step.from.to_string(),
        to: step.to.to_string(),
        reason: step.reason.map_or("operator", MoveReason::as_str).to_owned(),
        bytes: step.bytes,
        is_running: true,
    };
    let splitting = |split: &RunningSplit| v1::PlannedAction {
        kind: Kind::Split.into(),
        shard: split.shard.0,
        from: split.leader.to_string(),
        to: split.leader.to_string(),
        reason: split.reason.map_or("finishing", SplitReason::as_str).to_owned(),
        bytes: split.bytes,
        is_running: true,
    };
    let placement = match map.placement {
        Placement::Manual => v1::Placement::Manual,
        Placement::Auto => v1::Placement::Auto,
        Placement::Paused => v1::Placement::Paused,
    };
    let begun = plan.running.iter().map(running).chain(plan.splitting.iter().map(splitting));
    v1::Plan {
        map_version: map.version,
        placement: placement.into(),
        replace_after_ms: millis(map.replace_after),
        keep_deleted_ms: millis(map.keep_deleted),
        replicas: map.replicas.into(),
        nodes: map.nodes.iter().map(node).collect(),
        actions: begun.chain(plan.actions.iter().filter_map(action)).collect(),
        obstacles: plan.obstacles.iter().map(obstacle).collect(),
    }
}

/// Returns `None` for an action that concerns no shard.
pub(super) fn action(action: &Action) -> Option<v1::PlannedAction> {
    let (kind, shard, from, to, reason, bytes) = match action {
        Action::Move { shard, from, to, reason, bytes, .. } => {
            (Kind::Move, shard, Some(from), to, reason.as_str(), *bytes)
        }
        Action::Add { shard, to, bytes, .. } => (Kind::Add, shard, None, to, "repair", *bytes),
        Action::Cancel { shard, from, to, reason, .. } => {
            (Kind::Cancel, shard, Some(from), to, reason.as_str(), 0)
        }
        Action::Split { shard, leader, reason, bytes, .. } => {
            (Kind::Split, shard, Some(leader), leader, reason.as_str(), *bytes)
        }
        Action::Transfer { shard, from, to, .. } => {
            (Kind::Transfer, shard, Some(from), to, "balance", 0)
        }
        Action::Forget { .. } => return None,
    };
    Some(v1::PlannedAction {
        kind: kind.into(),
        shard: shard.0,
        from: from.map(ToString::to_string).unwrap_or_default(),
        to: to.to_string(),
        reason: reason.to_owned(),
        bytes,
        is_running: false,
    })
}

pub(super) const fn action_name(action: &Action) -> &'static str {
    match action {
        Action::Move { .. } => "move",
        Action::Add { .. } => "add",
        Action::Cancel { .. } => "cancel",
        Action::Split { .. } => "split",
        Action::Transfer { .. } => "transfer",
        Action::Forget { .. } => "forget",
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn obstacle(obstacle: &Obstacle) -> v1::PlanObstacle {
    let mut wire = v1::PlanObstacle {
        kind: obstacle.kind().to_owned(),
        shard: obstacle.shard().map(|shard| shard.0),
        message: obstacle.to_string(),
        needs_operator: obstacle.needs_operator(),
        cause: obstacle.cause(),
        ..v1::PlanObstacle::default()
    };
    if let Obstacle::Blocked { from, reason, by, .. } = obstacle {
        wire.node = Some(from.to_string());
        wire.reason = Some(reason.as_str().to_owned());
        if let Blocker::MayReturn { left } = by {
            wire.seconds_left = Some(left.as_secs().max(1));
        }
    }
    wire
}
