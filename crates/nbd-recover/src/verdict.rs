//! Decides whether a shard may be recovered from this node. Pure: no clock, no I/O.

use nbd_model::{ClusterMap, LogIndex, Membership, NodeName, ReplicaId, ShardId, Term};
use nbd_rpc::v1::status_reply::Role;
use nbd_store::forced::Fitness;
use nbd_store::offline::OfflineShard;

use crate::peers::Peer;

/// What the command does with a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Recover,
    /// An earlier run has decided the recovery, and was interrupted.
    Finish,
    /// The replica is the only voter already.
    Leave,
    /// The reason, with the remedy.
    Refuse(String),
}

/// The replica that would become the only voter.
struct Survivor {
    replica: ReplicaId,
    membership: Membership,
    last: LogIndex,
    last_term: Term,
}

/// Weighs the local replica against what its `peers` have answered.
#[must_use]
pub fn judge(shard: &OfflineShard, fitness: Fitness, peers: &[Peer]) -> Verdict {
    let unfit = match (fitness, shard.reader.formation()) {
        (Fitness::Alone, _) => return Verdict::Leave,
        (Fitness::Unfinished, _) => return Verdict::Finish,
        (Fitness::Fit, Some(formation)) => {
            let (replica, membership) = (formation.replica, formation.membership);
            let me = Survivor { replica, membership, last: shard.last, last_term: shard.last_term };
            return objection(&me, peers).map_or(Verdict::Recover, Verdict::Refuse);
        }
        (Fitness::Unformed | Fitness::Fit, _) => {
            return Verdict::Refuse("this node has no data of the shard; use another node".into());
        }
        (Fitness::Learner, _) => "this replica was still joining, so its data may be incomplete",
        (Fitness::Removed, _) => "this replica was removed from its group, so its data is old",
        (Fitness::Superseded, _) => {
            "the shard was already recovered from another node, or has another history there"
        }
        (Fitness::Resyncing, _) => {
            "this replica was in the middle of a resync, so its volumes mix old and new data"
        }
    };
    Verdict::Refuse(format!(
        "{unfit}; use another node, or save what is here with `nbdctl export --data-dir`"
    ))
}

/// Says so if the shard has left the node `me`.
#[must_use]
pub fn moved(map: &ClusterMap, shard: ShardId, me: &NodeName) -> Option<String> {
    let nodes = map.shards.get(&shard).filter(|nodes| !nodes.contains(me))?;
    let nodes: Vec<_> = nodes.iter().map(NodeName::as_str).collect();
    Some(format!("the shard has moved to {}, so this node has old data", nodes.join(", ")))
}

/// What the running nodes show against a recovery.
fn objection(me: &Survivor, peers: &[Peer]) -> Option<String> {
    // Such a node may belong to a working majority, so it must not count as lost.
    if let Some(Peer { node, .. }) = peers.iter().find(|peer| peer.is_denied) {
        return Some(format!(
            "{node} runs, but TLS keeps it from answering; give --tls the directory of this node"
        ));
    }
    let running = peers.iter().filter_map(|peer| Some((&peer.node, peer.answer.as_ref().ok()?)));
    // Replicas that an earlier recovery has left out have no say.
    let running: Vec<_> = running
        .filter(|(_, it)| it.role() != Role::Removed)
        .filter(|(_, it)| Term(it.term).recovery() >= me.last_term.recovery())
        .collect();
    // Followers name a leader for a moment after it has stopped.
    let is_led = |leader| leader != 0 && leader != me.replica.get();
    if let Some((node, _)) = running.iter().find(|(_, it)| is_led(it.leader)) {
        return Some(format!("the shard still has a leader, as {node} reports; start this node"));
    }
    let is_later = |term| Term(term).recovery() > me.last_term.recovery();
    if let Some((node, _)) = running.iter().find(|(_, it)| is_later(it.term)) {
        return Some(format!("the shard was already recovered, and {node} belongs to that group"));
    }
    let mut voters = running;
    voters.retain(|(_, it)| matches!(it.role(), Role::Follower | Role::Candidate));
    let known = voters.iter().filter_map(|(_, it)| ReplicaId::new(it.me.as_ref()?.id));
    if 1 + known.filter(|id| me.membership.is_voter(*id)).count() >= me.membership.majority()
        && !voters.is_empty()
    {
        let nodes: Vec<_> = voters.iter().map(|(node, _)| node.as_str()).collect();
        return Some(format!(
            "this node has a majority together with {}; start this node, which loses nothing",
            nodes.join(", ")
        ));
    }
    // A replica in a resync cannot be recovered, however far it is.
    voters.retain(|(_, it)| it.resync.is_none());
    let (node, ahead) = voters.into_iter().max_by_key(|(_, it)| it.committed)?;
    (ahead.committed > me.last.0).then(|| {
        format!(
            "{node} is further ahead, with entry {}; stop that node, and recover it instead",
            ahead.committed
        )
    })
}

#[cfg(test)]
mod tests {
    use nbd_rpc::v1;

    use super::*;

    /// Replica `id` has no leader, and has committed 100 entries.
    fn peer(id: u64, change: impl FnOnce(&mut v1::StatusReply)) -> Peer {
        let me = Some(v1::ReplicaInfo { id, ..Default::default() });
        let role = Role::Candidate.into();
        let mut status =
            v1::StatusReply { me, role, term: 5, committed: 100, ..Default::default() };
        change(&mut status);
        Peer {
            node: format!("n{id}").parse().unwrap(),
            grpc: String::new(),
            answer: Ok(status),
            is_denied: false,
        }
    }

    /// The objection against replica 1 of `voters`, whose log ends with entry 100.
    fn against(voters: u64, last_term: Term, peers: &[Peer]) -> String {
        let membership = Membership::of_voters((1..=voters).filter_map(ReplicaId::new));
        let replica = ReplicaId::new(1).unwrap();
        objection(&Survivor { replica, membership, last: LogIndex(100), last_term }, peers)
            .unwrap_or_default()
    }

    #[test]
    fn running_nodes_can_prevent_a_recovery() {
        let recovered = Term(5).after_recovery(1);
        for (voters, peer, expected) in [
            (5, peer(2, |it| it.leader = 3), "still has a leader, as n2"),
            (5, peer(2, |it| it.term = recovered.0), "already recovered"),
            (5, peer(2, |it| it.committed = 101), "n2 is further ahead, with entry 101"),
            (5, Peer { is_denied: true, ..peer(2, |_| ()) }, "n2 runs, but TLS"),
            (3, peer(2, |_| ()), "a majority together with n2"),
        ] {
            let found = against(voters, Term(5), &[peer]);
            assert!(found.contains(expected), "{expected}: {found}");
        }
    }

    #[test]
    fn nodes_that_cannot_help_do_not_prevent_a_recovery() {
        let ahead = |role: Role| peer(2, |it| (it.role, it.committed) = (role.into(), 200));
        for (voters, peer) in [
            (5, peer(2, |_| ())),
            (5, peer(2, |it| it.leader = 1)),
            (3, peer(0, |it| it.role = Role::Forming.into())),
            (3, ahead(Role::Learner)),
            (3, ahead(Role::Removed)),
            (3, Peer { answer: Err("down".to_owned()), ..peer(2, |_| ()) }),
        ] {
            assert_eq!(against(voters, Term(5), &[peer]), "");
        }
        let left_out = peer(2, |it| (it.leader, it.committed) = (2, 200));
        assert_eq!(against(3, Term(5).after_recovery(1), &[left_out]), "");
    }
}
