//! Finds the format level that the cluster can reach, and the processes that are not ready for it.

use nbd_api::{ShardLevel, Upgrade, UpgradeBlocker};
use nbd_model::{FormatLevel, ShardId};
use nbd_rpc::v1;

use super::{Overview, members, node_of};

impl Overview {
    /// Returns `None` if no shard answers.
    pub fn upgrade(&self) -> Option<Upgrade> {
        let levels = || self.answering().map(|(_, reply)| level_of(reply));
        let nodes = self.nodes.values().filter_map(|node| node.answer.as_ref().ok());
        let supported = nodes.map(|node| FormatLevel::reported(node.level_max));
        let (level, target) = (levels().min()?, levels().chain(supported).max()?);
        let (mut shards, mut blockers) = (Vec::new(), Vec::new());
        for (&ShardId(shard), reply) in &self.shards {
            let level = reply.as_ref().ok().map(|reply| level_of(reply).get());
            shards.push(ShardLevel { shard, level });
            let blocker = |(process, reason)| UpgradeBlocker { shard, process, reason };
            match reply {
                Err(error) => blockers.push(blocker((None, error.to_string()))),
                Ok(reply) if level_of(reply) < target => {
                    let not_ready = self.not_ready(shard, reply, target);
                    blockers.extend(not_ready.map(|(name, reason)| blocker((Some(name), reason))));
                }
                Ok(_) => {}
            }
        }
        // The planner may give a replica to any node.
        if level < target && self.followed_map().is_some() {
            let spare = self.reports().filter(|(name, _)| self.shards_of(name).is_empty());
            blockers.extend(spare.filter_map(|(name, node)| {
                let reason = too_old("the node may get replicas, and", node.level_max, target)?;
                Some(UpgradeBlocker { shard: 0, process: Some(name.to_owned()), reason })
            }));
        }
        Some(Upgrade { level: level.get(), target_level: target.get(), shards, blockers })
    }

    /// The name of each process of a shard that is not ready for `target`, with the reason.
    fn not_ready(
        &self,
        shard: u32,
        reply: &v1::GetShardReply,
        target: FormatLevel,
    ) -> impl Iterator<Item = (String, String)> {
        let nodes = members(reply).filter_map(move |member| {
            let name = node_of(member);
            let reason = match &self.nodes.get(name)?.answer {
                Ok(node) => too_old("the node", node.level_max, target)
                    .or_else(|| lost_replica(node, shard, member))?,
                Err(error) => {
                    format!("the node does not answer ({error}): start it, or remove its replica")
                }
            };
            Some((name.to_owned(), reason))
        });
        // A member is already listed, even if it also serves clients.
        let is_member = |name: &str| members(reply).any(|member| node_of(member) == name);
        let front_ends = reply.older_front_ends.iter().filter(move |front| !is_member(&front.name));
        nodes.chain(front_ends.filter_map(move |front| {
            let reason = too_old("the process has clients, and", front.level_max, target)?;
            Some((front.name.clone(), reason))
        }))
    }
}

const fn level_of(reply: &v1::GetShardReply) -> FormatLevel {
    FormatLevel::reported(reply.format_level)
}

/// A node with a new disk cannot prepare the directory of its former replica.
fn lost_replica(node: &v1::GetNodeReply, shard: u32, member: &v1::Member) -> Option<String> {
    let replica = member.replica.as_ref()?.id;
    let hosted = node.shards.iter().find(|hosted| hosted.shard == shard);
    let held = hosted.and_then(|hosted| Some(hosted.status.as_ref()?.me.as_ref()?.id));
    (held != Some(replica)).then(|| {
        format!(
            "the node does not hold replica {replica}: let the node join, or remove the replica"
        )
    })
}

fn too_old(subject: &str, level_max: u32, target: FormatLevel) -> Option<String> {
    let level_max = FormatLevel::reported(level_max);
    (level_max < target)
        .then(|| format!("{subject} supports only format levels up to {level_max}: upgrade it"))
}
