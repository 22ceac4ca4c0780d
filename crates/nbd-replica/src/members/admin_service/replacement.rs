//! Starts, finishes and cancels the replacement of a replica. None of these steps may leave the
//! shard with fewer copies than the operator expects.
//!
//! Each step checks the members and then changes them, so it holds the group's membership lock.

use std::collections::{BTreeMap, BTreeSet};

use nbd_consensus::RaftStatus;
use nbd_model::limits::SAFE_VOTERS_MIN;
use nbd_model::{Formation, NodeName, ReplicaId};
use tonic::Status;
use tracing::info;

use super::leader::ReplaceResult;
use super::rules::is_alive;
use super::{AdminLeader, AdminService};

/// Why a replacement is refused. The messages are for operators.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    #[error("node {node} already replaces replica {other}: choose another node")]
    Taken { node: NodeName, other: ReplicaId },
    #[error("replica {new} of node {node} is being replaced itself: choose another node")]
    Leaving { node: NodeName, new: ReplicaId },
    #[error(
        "node {node} already has a replica, so the shard would keep only {left} of its \
         {configured} configured voters: choose another node. If replica {old} should go anyway, \
         run `nbdctl shard remove`, or first take its node out of the shard in cluster.toml"
    )]
    TooFew { node: NodeName, old: ReplicaId, left: usize, configured: usize },
}

/// Maps each replica that is being replaced to its replacement.
type Plans = BTreeMap<ReplicaId, ReplicaId>;

/// The number of nodes that must vote after all replacements.
#[derive(Debug, Clone, Copy)]
enum Needed {
    Configured(usize),
    /// With automatic placement, a replacement keeps the number, and the planner raises it.
    Present,
}

impl AdminService {
    /// Lets a replica on `node` replace `old`, and returns the id of that replica.
    pub(super) async fn replace(
        &self,
        leader: &AdminLeader,
        old: ReplicaId,
        node: &str,
        grpc: &str,
    ) -> Result<ReplicaId, Status> {
        let (shard, reader) = (leader.group.shard(), leader.group.reader());
        leader.may_replace(old).await?;
        let was_member = reader.replicas().iter().any(|info| info.node.as_str() == node);
        let new = self.add(leader, node, grpc, Some(old)).await?;
        if new == old {
            return Err(Status::invalid_argument("a replica cannot replace itself"));
        }
        let _lock = leader.group.lock_membership().await;
        // A further node makes up for the old one, however many voters the shard has.
        let cluster = self.parts.addresses.cluster();
        let needed = match (was_member, cluster.follows_map()) {
            (false, _) => Needed::Configured(0),
            (true, true) => Needed::Present,
            (true, false) => Needed::Configured(cluster.current().replicas(shard).len()),
        };
        check(&leader.me()?, reader.replacements(), (old, new), needed)
            .map_err(|refusal| Status::failed_precondition(refusal.to_string()))?;
        if leader.replace(old, new).await? == ReplaceResult::Recorded {
            info!(%shard, %old, %new, "replacement started");
            self.wake_controller(leader);
        }
        Ok(new)
    }
}

impl AdminLeader {
    /// Removes `old`. Returns `false` if `new` no longer replaces it.
    pub(crate) async fn finish_replacement(
        &self,
        old: ReplicaId,
        new: ReplicaId,
    ) -> Result<bool, Status> {
        let _lock = self.group.lock_membership().await;
        if self.group.reader().replacements().get(&old) != Some(&new) {
            return Ok(false);
        }
        if is_still_needed(&self.status().await?, self.me()?.replica, old) {
            return Err(Status::unavailable(format!("replica {old} votes until a learner does")));
        }
        self.remove_replica(old, true).await.map(|()| true)
    }

    /// Removes a replica for an operator. Its node then does not join by itself. With `replaces`,
    /// the operator only wants to cancel the replacement of that replica.
    pub(super) async fn remove(
        &self,
        replica: ReplicaId,
        replaces: Option<ReplicaId>,
    ) -> Result<(), Status> {
        let _lock = self.group.lock_membership().await;
        let reader = self.group.reader();
        if reader.running_move().is_some() {
            self.wait_for_proposals().await?;
        }
        if let Some(old) = replaces
            && reader.replacements().get(&old) != Some(&replica)
            && reader.membership().contains(replica)
        {
            return Err(Status::failed_precondition(format!(
                "the replacement of replica {old} has ended meanwhile, so replica {replica} stays"
            )));
        }
        self.remove_replica(replica, true).await
    }
}

/// Whether the replaced voter `old` should stay until a learner has its copy. Without it, the shard
/// would stop at the loss of one disk, for as long as the copy takes.
fn is_still_needed(status: &RaftStatus, me: ReplicaId, old: ReplicaId) -> bool {
    let members = &status.membership;
    members.is_voter(old)
        && members.voters().len() == SAFE_VOTERS_MIN
        && is_alive(status, me, old)
        && members.learners().iter().any(|learner| is_alive(status, me, *learner))
}

/// Checks that `new` can replace `old`, and that the `needed` nodes vote after all replacements.
fn check(
    group: &Formation,
    mut plans: Plans,
    (old, new): (ReplicaId, ReplicaId),
    needed: Needed,
) -> Result<(), Refusal> {
    let node_of = |id| group.replicas.iter().find(|info| info.id == id).map(|info| &info.node);
    // The log rejects a replica that has been removed meanwhile.
    let Some(node) = node_of(new) else { return Ok(()) };
    let is_retry = plans.insert(old, new) == Some(new);
    if is_retry || node_of(old) == Some(node) {
        return Ok(());
    }
    if plans.contains_key(&new) {
        return Err(Refusal::Leaving { node: node.clone(), new });
    }
    if let Some((&other, _)) = plans.iter().find(|(of, by)| **of != old && **by == new) {
        return Err(Refusal::Taken { node: node.clone(), other });
    }
    // Count nodes, because a promotion removes the voter from an earlier disk of the same node.
    let voters = group.membership.voters().iter().chain(plans.values());
    let staying = voters.filter(|id| !plans.contains_key(id)).filter_map(|id| node_of(*id));
    let left = staying.collect::<BTreeSet<_>>().len();
    // A learner adds a copy, so it may replace a voter of a shard that has too few already.
    let voting = group.membership.voters().iter().filter_map(|id| node_of(*id));
    let adds_copy =
        !group.membership.is_voter(new) && left >= voting.collect::<BTreeSet<_>>().len();
    let hosts: BTreeSet<_> = group.membership.all().filter_map(node_of).collect();
    let (configured, adds_copy) = match needed {
        Needed::Configured(count) => (count, adds_copy),
        Needed::Present if left < SAFE_VOTERS_MIN && hosts.len() >= SAFE_VOTERS_MIN => {
            (SAFE_VOTERS_MIN, false)
        }
        Needed::Present => (group.membership.voters().len(), adds_copy),
    };
    if left < configured && !adds_copy {
        return Err(Refusal::TooFew { node: node.clone(), old, left, configured });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use nbd_model::{FormatLevel, Membership, ReplicaAddresses, ReplicaInfo};

    use super::*;
    use crate::members::admin_service::status_at;

    fn id(id: usize) -> ReplicaId {
        ReplicaId::new(id as u64).unwrap()
    }

    fn judge(nodes: &str, voters: usize, plans: &[(usize, usize)]) -> Result<(), Refusal> {
        judge_for(Needed::Configured(3), nodes, voters, plans)
    }

    /// Checks the last of `plans`. Each letter of `nodes` is the node of one replica, counted
    /// from 1. The first `voters` replicas vote.
    fn judge_for(
        needed: Needed,
        nodes: &str,
        voters: usize,
        plans: &[(usize, usize)],
    ) -> Result<(), Refusal> {
        let info = |(n, node): (usize, char)| ReplicaInfo {
            id: id(n),
            node: node.to_string().parse().unwrap(),
            directory: n as u128,
            addresses: ReplicaAddresses::default(),
        };
        let learners = (voters + 1..=nodes.len()).map(id);
        let group = Formation {
            replica: id(1),
            membership: Membership::new((1..=voters).map(id), learners).unwrap(),
            replicas: (1..).zip(nodes.chars()).map(info).collect(),
            next_replica: 9,
            level: FormatLevel::FIRST,
            cluster_id: None,
            lineage: std::sync::Arc::default(),
        };
        let plans: Vec<_> = plans.iter().map(|&(old, new)| (id(old), id(new))).collect();
        let (last, earlier) = plans.split_last().unwrap();
        check(&group, earlier.iter().copied().collect(), *last, needed)
    }

    #[test]
    fn a_further_node_replaces_a_voter() {
        assert_eq!(judge("abcd", 3, &[(3, 4)]), Ok(()));
        assert_eq!(judge("abcd", 4, &[(3, 4)]), Ok(()), "it has joined by itself");
        assert_eq!(judge("abcde", 3, &[(3, 4), (2, 5)]), Ok(()));
        assert_eq!(judge("abc", 2, &[(2, 3), (2, 3)]), Ok(()), "a retry");
        assert_eq!(judge("abc", 2, &[(2, 3)]), Ok(()), "a configured node that is still joining");
        assert_eq!(judge("abb", 2, &[(2, 3)]), Ok(()), "a new disk of the same node");
    }

    #[test]
    fn with_automatic_placement_a_learner_holds_the_place_of_its_node() {
        let accepts =
            |nodes, voters, plan| judge_for(Needed::Present, nodes, voters, &[plan]).is_ok();
        assert!(!accepts("abc", 2, (3, 2)) && !accepts("abc", 2, (2, 3)));
        assert!(accepts("abcd", 3, (3, 4)) && accepts("ab", 1, (1, 2)));
    }

    #[test]
    fn a_replaced_voter_stays_while_it_is_the_third_and_a_learner_copies() {
        // Replica 1 leads, and replica 2 replaces replica 3. Each peer is (id, alive, learner).
        let stays = |peers: &[(u64, bool, bool)]| {
            let peers = peers.iter().map(|&(peer, alive, learner)| (peer, 9, alive, learner));
            is_still_needed(&status_at(9, &peers.collect::<Vec<_>>()), id(1), id(3))
        };
        let (new, old, learner) = ((2, true, false), (3, true, false), (4, true, true));
        assert!(stays(&[new, old, learner]));
        assert!(!stays(&[new, old]), "the operator wants two voters");
        assert!(!stays(&[new, old, (4, false, true)]), "a dead learner may never vote");
        assert!(!stays(&[new, (3, false, false), learner]), "a dead voter is of no use");
        assert!(!stays(&[new, old, learner, (5, true, false)]));
    }

    #[test]
    fn no_replacement_costs_a_copy() {
        let too_few = |result| matches!(result, Err(Refusal::TooFew { left: 2, .. }));
        assert!(too_few(judge("abc", 3, &[(3, 1)])));
        assert!(too_few(judge("abcc", 3, &[(2, 4)])), "the learner is a new disk of a voter");
        assert!(too_few(judge("abcd", 3, &[(3, 1)])), "an unrelated learner may never vote");
        assert!(too_few(judge("abcd", 4, &[(3, 4), (2, 1)])));
        assert!(matches!(judge("abcde", 5, &[(3, 4), (2, 4)]), Err(Refusal::Taken { .. })));
        assert!(matches!(judge("abcde", 5, &[(3, 4), (4, 3)]), Err(Refusal::Leaving { .. })));
    }
}
