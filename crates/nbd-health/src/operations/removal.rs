//! The removal of a node or a machine, as an operation. The cluster map has its state.

use nbd_api::{Operation, OperationKind, OperationState};
use nbd_model::{NodeName, Placement, ShardId};

use super::OperationId;
use crate::overview::Overview;

impl Overview {
    /// Returns `None` if placement is manual.
    pub(super) fn removal(&self, node: &NodeName) -> Option<Operation> {
        let map = self.followed_map()?;
        let is_mapped = |name: &str| self.map_node(name).is_some();
        let nodes = self.machines.resolve(node.as_str(), is_mapped);
        let is_leaving = |name: &&str| self.map_node(name).is_some_and(|it| it.is_leaving);
        let (state, message) = match nodes.iter().map(is_leaving).min() {
            None => (OperationState::Done, format!("node {node} is not in the cluster")),
            Some(false) => (OperationState::Ended, format!("node {node} stays in the cluster")),
            Some(true) => (OperationState::Running, self.work_left(node, &nodes, map.placement)),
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

    fn work_left(&self, node: &NodeName, nodes: &[&str], placement: Placement) -> String {
        let shards = Vec::from_iter(nodes.iter().flat_map(|node| self.shards_of(node)));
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
