//! The removal of a node, as an operation. The cluster map has its state.

use nbd_api::{Operation, OperationKind, OperationState};
use nbd_model::{NodeName, Placement, ShardId};

use super::OperationId;
use crate::overview::Overview;

impl Overview {
    /// Returns `None` if placement is manual.
    pub(super) fn removal(&self, node: &NodeName) -> Option<Operation> {
        let map = self.followed_map()?;
        let (state, message) = match map.nodes.get(node).map(|it| it.is_leaving) {
            None => (OperationState::Done, format!("node {node} is not in the cluster")),
            Some(false) => (OperationState::Ended, format!("node {node} stays in the cluster")),
            Some(true) => (OperationState::Running, self.work_left(node, map.placement)),
        };
        Some(Operation {
            id: OperationId::Remove { node: node.clone() }.to_string(),
            kind: OperationKind::Remove,
            state,
            message,
            shard: None,
            node: Some(node.to_string()),
            progress: None,
            cancellable: state == OperationState::Running,
            reason: None,
        })
    }

    fn work_left(&self, node: &NodeName, placement: Placement) -> String {
        let shards = self.shards_of(node.as_str());
        let s = if shards.len() == 1 { "" } else { "s" };
        let left = format!("node {node} has {} replica{s} left", shards.len());
        if placement == Placement::Paused {
            return format!("{left}; nothing moves until `nbdctl cluster set --placement auto`");
        }
        let is_hosted = |shard| shards.contains(&ShardId(shard));
        match self.blockers().find(|it| it.shard.is_none_or(is_hosted)) {
            Some(blocker) => format!("{left}; {}", blocker.message),
            None => left,
        }
    }
}
