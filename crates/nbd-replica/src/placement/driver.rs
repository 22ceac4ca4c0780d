//! Runs the planner at the leader of shard 0, and carries its actions out.
//!
//! | metric | labels | meaning |
//! | --- | --- | --- |
//! | `placement_actions_total` | `action`, `reason` | actions that took effect |
//! | `placement_failures_total` | | actions that were refused, or got no answer |
//! | `placement_obstacles` | | obstacles that need an operator; 0 on other nodes |

use std::collections::BTreeSet;
use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, gauge};
use nbd_model::{ClusterMap, EventKind, MoveReason, NodeName, Placement, ReplicaId, ShardId};
use nbd_placement::{Action, Obstacle, SplitReason};
use nbd_replica_core::metrics::float;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::{v1, with_timeout};
use nbd_service::tasks::TaskSet;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;
use tracing::{debug, info, warn};

use super::{ORDER_TIMEOUT, PlannerService, wire};
use crate::map::zones;
use crate::members::admin_service::not_leader;

/// Pause between two plans. Much shorter than a report's interval, so that a node gets its next
/// replica soon after the last one.
const PAUSE: Duration = Duration::from_millis(500);

/// Pause between the calls to nodes that do not report.
const CALL_PAUSE: Duration = Duration::from_secs(1);

/// A pause is at least this many times as long as the last plan took.
const PAUSE_FACTOR: u32 = 20;

pub(crate) fn describe_metrics() {
    describe_counter!("placement_actions_total", "Actions of the planner, by action and reason.");
    describe_counter!("placement_failures_total", "Actions of the planner that failed.");
    describe_gauge!("placement_obstacles", "Obstacles of the planner that need an operator.");
    for reason in MoveReason::ALL.map(MoveReason::as_str) {
        counter!("placement_actions_total", "action" => "move", "reason" => reason).increment(0);
    }
    for reason in SplitReason::ALL.map(SplitReason::as_str) {
        counter!("placement_actions_total", "action" => "split", "reason" => reason).increment(0);
    }
    counter!("placement_failures_total").increment(0);
    gauge!("placement_obstacles").set(0);
}

impl PlannerService {
    /// Runs until it is dropped.
    pub(crate) async fn drive(self) {
        tokio::join!(self.keep_planning(), self.call_missing_nodes());
    }

    /// Nodes that do not report may follow another leader of shard 0. One of the two groups is then
    /// from before a recovery, and stops when it gets the other's map.
    async fn call_missing_nodes(&self) {
        loop {
            tokio::time::sleep(CALL_PAUSE).await;
            let Some(map) = self.live.map().filter(|map| map.placement.follows_map()) else {
                continue;
            };
            let Ok(planner) = self.lock().await else { continue };
            let is_missing = |node: &&NodeName| {
                planner.node(node).is_none() || planner.silent_for(self.now(), node).is_some()
            };
            let missing: Vec<_> = map.nodes.keys().filter(is_missing).cloned().collect();
            drop(planner);
            self.editor.follower.call_on(&missing).await;
        }
    }

    async fn keep_planning(&self) {
        let (mut logged, mut splits) = (BTreeSet::new(), TaskSet::new());
        loop {
            let (obstacles, pause) = self.round(&mut splits).await.unwrap_or_else(|status| {
                if self.editor.leading().is_some() {
                    debug!(reason = status.message(), "cannot plan");
                }
                (Vec::new(), PAUSE)
            });
            gauge!("placement_obstacles").set(float(obstacles.len() as u64));
            // One cause can block thousands of shards, so each kind gets one line.
            logged.retain(|kind| obstacles.iter().any(|obstacle| obstacle.kind() == *kind));
            for obstacle in obstacles.iter().filter(|obstacle| logged.insert(obstacle.kind())) {
                warn!(reason = %obstacle, "the planner is blocked: see `nbdctl cluster plan`");
            }
            let next = Instant::now() + pause;
            while let Ok(Some(_)) = tokio::time::timeout_at(next, splits.join_next()).await {}
            tokio::time::sleep_until(next).await;
        }
    }

    /// Returns the obstacles that need an operator, and the pause until the next round. Splits
    /// outlast the round, because they can take so long that they would delay repairs.
    async fn round(&self, splits: &mut TaskSet<()>) -> Result<(Vec<Obstacle>, Duration), Status> {
        self.follow_members().await?;
        if !self.live.follows_map() {
            return Ok((Vec::new(), PAUSE));
        }
        // A deposed leader gets no reports, and would take all nodes for dead.
        self.editor.leading().ok_or_else(not_leader)?.barrier().await.map_err(|_| not_leader())?;
        let (map, began) = (self.map()?, Instant::now());
        let (mut planner, mut plan) = self.plan(&map).await?;
        let pause = (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE, nbd_placement::REPORT_INTERVAL);
        let mut orders = TaskSet::new();
        for action in plan.actions {
            if map.placement == Placement::Auto || matches!(action, Action::Cancel { .. }) {
                planner.started(self.now(), &action);
                let is_split = matches!(action, Action::Split { .. });
                let tasks = if is_split { &mut *splits } else { &mut orders };
                tasks.spawn(self.clone().carry_out(action, map.version));
            }
        }
        drop(planner);
        orders.join_all().await;
        plan.obstacles.retain(Obstacle::needs_operator);
        Ok((plan.obstacles, pause))
    }

    /// Enters the members of each shard into the map. This comes before any action, so that the map
    /// is at most one move behind, and always names a member that knows the others.
    async fn follow_members(&self) -> Result<(), Status> {
        let (map, planner) = (self.map()?, self.lock().await?);
        let records_copies = self.editor.records_copies(&map);
        let changed = |(&shard, listed): (&ShardId, &Vec<NodeName>)| {
            let (_, report) = planner.shard(shard)?;
            let nodes: BTreeSet<_> = report.members.iter().map(|member| &member.node).collect();
            let differs = nodes != listed.iter().collect()
                || records_copies && report.copies_in(&map) != map.copies_of(shard);
            differs.then(|| (report.clone(), nodes.into_iter().cloned().collect()))
        };
        let changes: Vec<_> = map.shards.iter().filter_map(changed).collect();
        drop(planner);
        if !changes.is_empty() {
            let change = |map: &mut ClusterMap| {
                for (report, nodes) in changes {
                    map.shards.insert(report.shard, nodes);
                    map.set_copies(report.shard, report.copies_in(map));
                }
                Ok(())
            };
            self.editor.update(change).await?;
        }
        Ok(())
    }

    async fn carry_out(self, action: Action, map_version: u64) {
        let (name, shown) = (wire::action_name(&action), wire::action(&action));
        // The event must precede those of its effects.
        let time_us = crate::history::now_us();
        let result = self.order(&action, map_version).await;
        let error = result.as_ref().err().map(|status| nbd_rpc::reason(status));
        let outcome =
            if result.is_ok() { "the planner has acted" } else { "a planned action failed" };
        let reason = shown.as_ref().map_or("removal", |shown| &shown.reason).to_owned();
        if let Action::Split { shard, leader, bytes, .. } = &action {
            info!(action = name, reason, shard = shard.0, %leader, bytes, error, "{outcome}");
        } else if let Some(v1::PlannedAction { shard, from, to, bytes, .. }) = shown {
            info!(action = name, reason, shard, from, to, bytes, error, "{outcome}");
        } else if let Action::Forget { node } = &action {
            info!(action = name, reason, %node, error, "{outcome}");
        }
        if result.is_ok() {
            self.history.record(v1::Event { time_us, ..event(&action, &reason) });
            counter!("placement_actions_total", "action" => name, "reason" => reason).increment(1);
        } else {
            counter!("placement_failures_total").increment(1);
            if let Ok(mut planner) = self.lock().await {
                planner.failed(self.now(), &action);
            }
        }
    }

    async fn order(&self, action: &Action, map_version: u64) -> Result<(), Status> {
        let copy = |shard, members: &[ReplicaId], old, to: &NodeName, reason: MoveReason| {
            let request = v1::MoveReplicaRequest {
                to: self.identity.address(shard),
                members: members.iter().map(|member| member.get()).collect(),
                old,
                node: to.to_string(),
                reason: reason as i32,
                map_version,
            };
            let request = with_timeout(ORDER_TIMEOUT, request);
            async move { self.leader_of(shard).await?.move_replica(request).await.map(drop) }
        };
        match action {
            Action::Move { shard, members, old, to, reason, .. } => {
                copy(*shard, members, old.get(), to, *reason).await
            }
            Action::Add { shard, members, to, .. } => {
                copy(*shard, members, 0, to, MoveReason::Repair).await
            }
            Action::Cancel { shard, new, .. } => {
                self.cancel(self.leader_of(*shard).await?, *shard, *new, false).await
            }
            Action::Split { shard, members, leader, .. } => {
                self.split(*shard, leader, members).await.map(drop)
            }
            Action::Transfer { shard, replica, .. } => {
                let (to, replica) = (self.identity.address(*shard), replica.get());
                let request = v1::TransferLeadershipRequest { to, replica };
                let request = with_timeout(ORDER_TIMEOUT, request);
                self.leader_of(*shard).await?.transfer_leadership(request).await.map(drop)
            }
            Action::Forget { node } => self.editor.update(|map| forget(map, node)).await.map(drop),
        }
    }

    pub(super) async fn cancel(
        &self,
        mut leader: AdminClient<Channel>,
        shard: ShardId,
        learner: ReplicaId,
        unless_urgent: bool,
    ) -> Result<(), Status> {
        let (to, replica) = (self.identity.address(shard), learner.get());
        let request = v1::CancelMoveRequest { to, replica, unless_urgent };
        leader.cancel_move(with_timeout(ORDER_TIMEOUT, request)).await.map(drop)
    }

    async fn leader_of(&self, shard: ShardId) -> Result<AdminClient<Channel>, Status> {
        self.admin(self.lock().await?.shard(shard).ok_or_else(not_leader)?.0)
    }
}

/// Describes an action that has taken effect. `reason` is the word of the plan.
fn event(action: &Action, reason: &str) -> v1::Event {
    let v1::PlannedAction { shard, from, to, .. } = wire::action(action).unwrap_or_default();
    let (node, what) = match action {
        Action::Move { .. } => {
            (&to, format!("moves a replica of shard {shard} from {from} to {to}"))
        }
        Action::Add { .. } => (&to, format!("adds a replica of shard {shard} on {to}")),
        Action::Cancel { .. } => {
            (&to, format!("cancels the move of shard {shard} from {from} to {to}"))
        }
        Action::Split { .. } => (&from, format!("splits shard {shard}")),
        Action::Transfer { .. } => (&to, format!("lets {to} lead shard {shard} instead of {from}")),
        Action::Forget { node } => {
            let message = format!("node {node} has no replica left, and is removed");
            return v1::Event::of(EventKind::NodeRemoved, message).of_node(node.as_str());
        }
    };
    let message = format!("the planner {what} (reason: {reason})");
    v1::Event::of(EventKind::PlannerActed, message).of_node(node).of_shard(ShardId(shard))
}

fn forget(map: &mut ClusterMap, node: &NodeName) -> Result<(), Status> {
    let is_leaving = map.nodes.get(node).is_some_and(|node| node.is_leaving);
    if !is_leaving || map.shards.values().any(|nodes| nodes.contains(node)) {
        return Err(Status::failed_precondition("the node stays, or still has a replica"));
    }
    zones::remove(map, node);
    Ok(())
}
