//! Decides whether a node may delete a replica that its group has removed.
//!
//! A replica from before a split also has the volumes of the new shard, and may be their last copy.
//! So each shard that now owns a part of it must confirm its majority.

use nbd_model::{Lineage, ReplicaId, ShardId};
use nbd_planted::{Fault, is_planted};
use nbd_rpc::{v1, with_timeout};
use tracing::warn;

use super::{COMMIT_DEADLINE, MemberWatch};
use crate::members::majority_check::{check_deletion, check_holders};

impl MemberWatch {
    /// Whether the removed replica `id` should end, according to the leader's list of `members`.
    pub(super) async fn may_delete(&self, id: ReplicaId, members: &v1::MembersReply) -> bool {
        if !self.addresses.cluster().follows_map() {
            return false;
        }
        let (verdict, shard) = (self.check_owners(members).await, self.group.shard());
        if let Err(reason) = &verdict
            && !self.removed.contains(shard)
        {
            warn!(%shard, replica = %id, reason, "removed replica keeps its data");
        }
        verdict.is_ok()
    }

    async fn check_owners(&self, members: &v1::MembersReply) -> Result<(), String> {
        let (group, me) = (&self.group, &self.identity.node);
        if group.supersession().is_some() || group.standing().has_conflicts() {
            return Err("it has another history than the group".to_owned());
        }
        let (term, applied) = (group.status().term, group.reader().applied());
        check_deletion(members, me, term, applied)?;
        let hashes = group.reader().lineage().hashes(group.shard());
        let mut owners = vec![(group.shard(), members.clone())];
        while let Some((shard, members)) = owners.pop()
            && !is_planted(Fault::LastCopyDeleted)
        {
            // The map of a node that has just returned can lack a split.
            let lineage = self.lineage_at_leader(shard, &members).await;
            let lineage =
                lineage.ok_or_else(|| format!("the leader of shard {shard} is silent"))?;
            for split in lineage.splits().iter().filter(|it| hashes.overlaps(&it.origin.into())) {
                let new = split.origin.shard;
                let explain = |why| format!("it has volumes of shard {new}, where {why}");
                let members =
                    self.members_of(new).await.ok_or_else(|| explain("no leader answers"))?;
                check_holders(&members, me, term, applied).map_err(explain)?;
                owners.push((new, members));
            }
        }
        Ok(())
    }

    async fn lineage_at_leader(&self, shard: ShardId, reply: &v1::MembersReply) -> Option<Lineage> {
        let mut replicas = reply.members.iter().filter_map(|member| member.replica.as_ref());
        let leader = replicas.find(|replica| replica.id == reply.leader)?;
        let name = leader.node.parse().ok()?;
        let known = self.addresses.of(&name).map(|at| at.grpc);
        let grpc = known.or_else(|| Some(leader.addresses.clone()?.grpc))?;
        let (to, node) = (self.identity.address(shard), self.identity.node.to_string());
        let request = v1::FormationRequest { to, node, nodes: Vec::new() };
        let mut client = self.peers.client(Some(&name), &grpc).ok()?;
        let reply = client.formation(with_timeout(COMMIT_DEADLINE, request)).await.ok()?;
        Lineage::decode(&reply.into_inner().formed?.lineage)
    }

    async fn members_of(&self, shard: ShardId) -> Option<v1::MembersReply> {
        for grpc in self.addresses.cluster().current().grpc_addresses_of(shard) {
            let request = v1::MembersRequest { to: self.identity.address(shard) };
            let Ok(mut client) = self.peers.client(None, &grpc) else { continue };
            if let Ok(reply) = client.members(with_timeout(COMMIT_DEADLINE, request)).await {
                return Some(reply.into_inner());
            }
        }
        None
    }
}
