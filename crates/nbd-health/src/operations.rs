//! Derives the state of long-running operations from the cluster.
//!
//! An operation's id describes its goal. Nothing is stored, so all control API processes report the
//! same state.

pub mod flatten;
mod removal;

use std::fmt;
use std::str::FromStr;

use nbd_api::operation::ProgressUnit;
use nbd_api::{Operation, OperationKind, OperationState, Progress};
use nbd_model::{MoveReason, NodeName, ShardId};
use nbd_rpc::v1;

use crate::cluster::CallError;
use crate::overview::{Overview, leader, member, members, node_of};

/// The parsed id of an operation.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperationId {
    /// `add-{shard}-{replica}`
    Add { shard: ShardId, replica: u64 },
    /// `replace-{shard}-{old}-{new}`
    Replace { shard: ShardId, old: u64, new: u64 },
    /// `resync-{shard}-{replica}`
    Resync { shard: ShardId, replica: u64 },
    /// `drain-{node}`
    Drain { node: String },
    /// `flatten-{volume}`
    Flatten { volume: String },
    /// `remove-{node}`
    Remove { node: NodeName },
}

impl fmt::Display for OperationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add { shard, replica } => write!(f, "add-{shard}-{replica}"),
            Self::Replace { shard, old, new } => write!(f, "replace-{shard}-{old}-{new}"),
            Self::Resync { shard, replica } => write!(f, "resync-{shard}-{replica}"),
            Self::Drain { node } => write!(f, "drain-{node}"),
            Self::Flatten { volume } => write!(f, "flatten-{volume}"),
            Self::Remove { node } => write!(f, "remove-{node}"),
        }
    }
}

/// The text is not a valid operation id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidOperationId;

impl FromStr for OperationId {
    type Err = InvalidOperationId;

    fn from_str(id: &str) -> Result<Self, InvalidOperationId> {
        let (kind, rest) = id.split_once('-').ok_or(InvalidOperationId)?;
        if kind == "drain" && !rest.is_empty() {
            return Ok(Self::Drain { node: rest.to_owned() });
        }
        if kind == "flatten" && !rest.is_empty() {
            return Ok(Self::Flatten { volume: rest.to_owned() });
        }
        if kind == "remove" {
            return Ok(Self::Remove { node: rest.parse().map_err(|_| InvalidOperationId)? });
        }
        let numbers: Result<Vec<u64>, _> = rest.split('-').map(str::parse).collect();
        let numbers = numbers.map_err(|_| InvalidOperationId)?;
        let shard =
            |number: u64| u32::try_from(number).map(ShardId).map_err(|_| InvalidOperationId);
        let parsed = match (kind, numbers.as_slice()) {
            ("add", &[at, replica]) => Self::Add { shard: shard(at)?, replica },
            ("replace", &[at, old, new]) => Self::Replace { shard: shard(at)?, old, new },
            ("resync", &[at, replica]) => Self::Resync { shard: shard(at)?, replica },
            _ => return Err(InvalidOperationId),
        };
        // Reject spellings such as `add-00-+1`, so that each operation has only one URL.
        if parsed.to_string() == id { Ok(parsed) } else { Err(InvalidOperationId) }
    }
}

impl OperationId {
    /// The shard that the id names, if any.
    pub const fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Add { shard, .. } | Self::Replace { shard, .. } | Self::Resync { shard, .. } => {
                Some(*shard)
            }
            Self::Drain { .. } | Self::Flatten { .. } | Self::Remove { .. } => None,
        }
    }
}

impl Overview {
    /// Derives an operation's state. Returns `None` if its shard or node does not exist.
    ///
    /// # Errors
    /// The operation's shard is unreachable.
    pub fn operation(&self, id: &OperationId) -> Result<Option<Operation>, CallError> {
        if let OperationId::Drain { node } = id {
            return Ok((!self.nodes_named(node).is_empty()).then(|| self.drain(node)));
        }
        if let OperationId::Remove { node } = id {
            return Ok(self.removal(node));
        }
        let Some((shard, reply)) = id.shard().and_then(|shard| self.shards.get_key_value(&shard))
        else {
            return Ok(None);
        };
        let reply = reply.as_ref().map_err(Clone::clone)?;
        Ok(Some(match *id {
            OperationId::Add { replica, .. } => self.add(*shard, reply, replica),
            OperationId::Replace { old, new, .. } => self.replace(*shard, reply, old, new),
            OperationId::Resync { replica, .. } => self.resyncing(*shard, reply, replica),
            OperationId::Drain { .. }
            | OperationId::Flatten { .. }
            | OperationId::Remove { .. } => return Ok(None),
        }))
    }

    /// The running operations of the reachable shards.
    pub fn running(&self) -> Vec<Operation> {
        let mut ids = Vec::new();
        for (shard, reply) in self.answering() {
            let replacements = &reply.replacements;
            ids.extend(replacements.iter().map(|replacement| {
                let v1::Replacement { old, new, .. } = *replacement;
                OperationId::Replace { shard, old, new }
            }));
            for member in members(reply) {
                let replica = member.replica.as_ref().map_or(0, |replica| replica.id);
                if member.voter {
                    ids.push(OperationId::Resync { shard, replica });
                } else if replacements.iter().all(|replacement| replacement.new != replica) {
                    ids.push(OperationId::Add { shard, replica });
                }
            }
        }
        let disks = self.nodes.keys().map(|node| self.machines.name_of_disk(node));
        ids.extend(disks.map(|node| OperationId::Drain { node }));
        let mapped = self.map.iter().flat_map(|map| map.nodes.keys());
        let disks =
            mapped.filter_map(|node| self.machines.name_of_disk(node.as_str()).parse().ok());
        ids.extend(disks.map(|node| OperationId::Remove { node }));
        ids.sort();
        let operations = ids.iter().filter_map(|id| self.operation(id).ok()?);
        let running = operations.filter(|operation| operation.state == OperationState::Running);
        let flattens = self.answering().flat_map(|(shard, reply)| {
            reply.flattens.iter().map(move |it| flatten::running(shard, it))
        });
        running.chain(flattens).collect()
    }

    fn add(&self, shard: ShardId, reply: &v1::GetShardReply, replica: u64) -> Operation {
        let found = member(reply, replica);
        let (state, message) = match found {
            Some(member) if member.voter => {
                (OperationState::Done, format!("replica {replica} votes"))
            }
            Some(_) => (OperationState::Running, format!("replica {replica} is catching up")),
            None => not_member(shard, replica),
        };
        let id = OperationId::Add { shard, replica };
        self.replica_operation(&id, OperationKind::Add, state, message, found)
    }

    fn replace(&self, shard: ShardId, reply: &v1::GetShardReply, old: u64, new: u64) -> Operation {
        let found = member(reply, new);
        let in_progress = reply.replacements.iter().find(|is| is.old == old && is.new == new);
        let reason = in_progress.and_then(|it| MoveReason::from_number(it.reason));
        let reason = reason.map(|reason| reason.as_str().to_owned());
        let (state, message) = match found {
            _ if in_progress.is_some() => {
                let mut text = format!("replica {new} is catching up to replace replica {old}");
                if let Some(reason) = &reason {
                    let from = member(reply, old).map(|it| format!(" from {}", node_of(it)));
                    let to = found.map(|it| format!(" to {}", node_of(it)));
                    let [from, to] = [from, to].map(Option::unwrap_or_default);
                    text = format!("the planner moves shard {shard}{from}{to} (reason: {reason})");
                }
                (OperationState::Running, text)
            }
            Some(member) if member.voter && self::member(reply, old).is_none() => {
                (OperationState::Done, format!("replica {new} has replaced replica {old}"))
            }
            Some(_) => {
                (OperationState::Ended, format!("replica {old} is not being replaced by {new}"))
            }
            None => not_member(shard, new),
        };
        let id = OperationId::Replace { shard, old, new };
        let operation = self.replica_operation(&id, OperationKind::Replace, state, message, found);
        Operation { reason, ..operation }
    }

    fn resyncing(&self, shard: ShardId, reply: &v1::GetShardReply, replica: u64) -> Operation {
        let found = member(reply, replica);
        let (state, message) = match found {
            Some(member) if member.resyncing || self.resync(node_of(member), shard).is_some() => {
                (OperationState::Running, format!("replica {replica} is resyncing"))
            }
            Some(_) => (OperationState::Done, format!("replica {replica} needs no resync")),
            None => not_member(shard, replica),
        };
        let id = OperationId::Resync { shard, replica };
        self.replica_operation(&id, OperationKind::Resync, state, message, found)
    }

    fn replica_operation(
        &self,
        id: &OperationId,
        kind: OperationKind,
        state: OperationState,
        message: String,
        found: Option<&v1::Member>,
    ) -> Operation {
        let running = state == OperationState::Running;
        let node = found.map(|member| node_of(member).to_owned());
        let resync = id.shard().and_then(|shard| self.resync(node.as_deref()?, shard));
        let progress = resync.filter(|_| running).map(|resync| Progress {
            done: resync.bytes_done,
            total: resync.bytes_total,
            unit: ProgressUnit::Bytes,
            seconds_left: resync.seconds_left,
        });
        Operation {
            id: id.to_string(),
            kind,
            state,
            message,
            shard: id.shard().map(|shard| shard.0),
            node,
            progress,
            cancellable: running && kind != OperationKind::Resync,
            reason: None,
        }
    }

    fn drain(&self, node: &str) -> Operation {
        let nodes = self.nodes_named(node);
        let hosted = |node| self.shards_of(node).into_iter().map(move |shard| (node, shard));
        let shards = Vec::from_iter(nodes.iter().copied().flat_map(hosted));
        // An unreachable shard counts as not drained, because its state is unknown.
        let open: Vec<String> =
            shards.iter().filter_map(|(node, shard)| self.drain_blocker(node, *shard)).collect();
        let (state, message) = if !nodes.iter().all(|node| self.is_cordoned_somewhere(node)) {
            (OperationState::Ended, format!("node {node} is not cordoned"))
        } else if open.is_empty() {
            let check = self.check_stop(&nodes.iter().copied().collect());
            let fails = check.blockers.iter().any(|it| it.fails_drain());
            let warning = if fails { ", but is not safe to stop" } else { "" };
            let is_down = nodes.iter().all(|node| self.nodes[*node].answer.is_err());
            let delay = if is_down && !shards.is_empty() && self.followed_map().is_some() {
                format!(
                    "; it is down, and the drain puts off its repair for a day: `nbdctl node \
                     remove {node}` repairs now"
                )
            } else {
                String::new()
            };
            (OperationState::Done, format!("node {node} leads no shard{warning}{delay}"))
        } else {
            (OperationState::Running, open.join("; "))
        };
        let running = state == OperationState::Running;
        let progress = running.then(|| Progress {
            done: (shards.len() - open.len()) as u64,
            total: shards.len() as u64,
            unit: ProgressUnit::Shards,
            seconds_left: None,
        });
        Operation {
            id: OperationId::Drain { node: node.to_owned() }.to_string(),
            kind: OperationKind::Drain,
            state,
            message,
            shard: None,
            node: Some(node.to_owned()),
            progress,
            cancellable: running,
            reason: None,
        }
    }

    /// Why `shard` keeps the node's drain from completing, or `None` if it does not.
    fn drain_blocker(&self, node: &str, shard: ShardId) -> Option<String> {
        match self.shards.get(&shard)? {
            Err(_) => Some(format!("shard {shard} does not answer")),
            Ok(reply) if !reply.cordoned.iter().any(|name| name == node) => {
                Some(format!("node {node} is not cordoned for shard {shard}"))
            }
            Ok(reply) if leader(reply).as_deref() == Some(node) => {
                Some(format!("shard {shard} waits for another replica that can lead it"))
            }
            Ok(_) => None,
        }
    }
}

fn not_member(shard: ShardId, replica: u64) -> (OperationState, String) {
    (OperationState::Ended, format!("replica {replica} is not a member of shard {shard}"))
}

#[cfg(test)]
mod tests;
