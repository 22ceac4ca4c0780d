//! Asks the other nodes whether a shard can do without the data of this node.
//!
//! The node that asks runs no replica, so the answers cannot change through its own votes or
//! acknowledgements. It asks only the nodes that are configured for the shard. An empty directory
//! finds its group through these nodes, and would form a second group if none of them had one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nbd_model::{LogIndex, NodeName, ShardId, Term};
use nbd_rpc::identity::directory_to_bytes;
use nbd_rpc::{Security, v1, with_timeout};
use nbd_service::ClusterConfig;
use nbd_service::tasks::TaskSet;
use nbd_store::ShardRollback;
use nbd_store::limits::TERMS_SKIPPED;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::members::formation::AdminPeers;

/// Timeout of one call. Longer than a node waits for a leader, so that its reason arrives.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Whether a shard can do without the data of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// A majority of the voters, all on other nodes, has every committed entry. `is_member` tells
    /// whether the group lists this data directory.
    Held { is_member: bool },
    /// No node has formed the shard, so it has no data.
    Unformed,
    /// No majority has confirmed that it has the data, for this reason. One may do so later.
    Unconfirmed(String),
    /// The other nodes can never form a majority.
    Needed,
    /// The group has a leader, but may have lost entries that this node has, for this reason.
    MayLackEntries(&'static str),
}

/// The result of one round of questions.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) verdicts: Vec<(ShardId, Verdict)>,
    /// The shards for which another node knows other voters than this node's checkpoint has.
    pub(crate) other_voters: Vec<ShardId>,
}

/// A node that asks about its shards.
#[derive(Debug)]
pub(crate) struct MajorityCheck<'a> {
    pub(crate) cluster: &'a ClusterConfig,
    pub(crate) node: &'a NodeName,
    /// The id of the node's data directory.
    pub(crate) directory: u128,
    /// The node's shards, and whether each is known to be unformed on this node.
    pub(crate) shards: BTreeMap<ShardId, bool>,
    /// The node's last checkpoints, if they are readable.
    pub(crate) checkpoints: &'a [ShardRollback],
    pub(crate) security: Security,
}

/// What another node knows about a shard.
#[derive(Debug, Clone)]
enum Answer {
    /// The node did not answer, for this reason.
    Silent(String),
    Unformed,
    /// The node's own view of the group, and the view of a leader that has confirmed its majority.
    Formed(v1::FormationRecord, Result<v1::MembersReply, String>),
}

impl MajorityCheck<'_> {
    /// Asks about all shards at the same time, so that no verdict is older than a few seconds.
    pub(crate) async fn run(&self) -> Round {
        let (name, id) = (self.cluster.name().clone(), self.cluster.pinned_id());
        let known = nbd_rpc::KnownCluster::new(name, id, self.security.clone());
        let peers = AdminPeers::new(&self.security);
        let mut calls = TaskSet::new();
        for &shard in self.shards.keys() {
            let others = self.cluster.replicas(shard).iter().filter(|node| *node != self.node);
            for other in others.filter_map(|node| self.cluster.node(node)) {
                let client = peers.client(Some(&other.name), &other.addresses.grpc.to_string());
                let (name, caller) = (other.name.clone(), self.node.to_string());
                let cluster = known.label(shard);
                let to = v1::ShardAddress { cluster, shard: shard.0, forwarded: false };
                calls.spawn(async move {
                    let answer = match client {
                        Ok(client) => ask(client, &name, to, caller).await,
                        Err(error) => Err(error.to_string()),
                    };
                    ((shard, name), answer.unwrap_or_else(Answer::Silent))
                });
            }
        }
        let answers: BTreeMap<_, _> = calls.join_all().await.into_iter().collect();
        let mut round = Round { verdicts: Vec::new(), other_voters: Vec::new() };
        for (&shard, &is_unformed) in &self.shards {
            let of_shard = answers.iter().filter(|((asked, _), _)| *asked == shard);
            let of_shard: Vec<_> = of_shard.map(|((_, node), answer)| (node, answer)).collect();
            let checkpoint = self.checkpoints.iter().find(|it| it.shard == shard && !is_unformed);
            let stored = checkpoint.map_or((Term::ZERO, 0), |it| (it.term, it.applied.0));
            let verdict = judge(self.node, self.directory, is_unformed, stored, &of_shard);
            round.verdicts.push((shard, verdict));
            if let Some(checkpoint) = checkpoint {
                let voters = checkpoint.voters.iter().map(|(id, _)| id.get()).collect();
                if of_shard.iter().any(|(_, answer)| has_other_voters(answer, &voters)) {
                    round.other_voters.push(shard);
                }
            }
        }
        round
    }
}

async fn ask(
    mut client: v1::admin_client::AdminClient<Channel>,
    node: &NodeName,
    to: v1::ShardAddress,
    caller: String,
) -> Result<Answer, String> {
    let late = |_| "no answer in time".to_owned();
    let refused = |status: tonic::Status| nbd_rpc::reason(&status);
    let request = v1::FormationRequest { to: Some(to.clone()), node: caller, nodes: Vec::new() };
    let reply = timeout(CALL_TIMEOUT, client.formation(with_timeout(CALL_TIMEOUT, request))).await;
    let reply = reply.map_err(late)?.map_err(refused)?.into_inner();
    if reply.me.is_none_or(|me| me.node != node.as_str()) {
        return Err("another node answers at its address".to_owned());
    }
    let Some(group) = reply.formed else { return Ok(Answer::Unformed) };
    let request = v1::MembersRequest { to: Some(to) };
    let reply = timeout(CALL_TIMEOUT, client.members(with_timeout(CALL_TIMEOUT, request))).await;
    let members = reply.map_err(late).and_then(|reply| reply.map_err(refused));
    Ok(Answer::Formed(group, members.map(tonic::Response::into_inner)))
}

/// Combines the answers of all other nodes that are configured for a shard. `term` and `applied`
/// describe this node's checkpoint, and are 0 if that is unknown.
fn judge(
    me: &NodeName,
    directory: u128,
    is_unformed: bool,
    (term, applied): (Term, u64),
    answers: &[(&NodeName, &Answer)],
) -> Verdict {
    let (mut reasons, mut can_help) = (Vec::new(), false);
    for (node, answer) in answers {
        let (reason, may_help) = match answer {
            Answer::Silent(reason) => (reason.as_str(), true),
            Answer::Unformed => ("it has no replica of the shard", false),
            Answer::Formed(group, Err(reason)) => (reason.as_str(), !needs(group, me)),
            // The lost majority has returned. It lacks all writes since the recovery.
            Answer::Formed(_, Ok(reply)) if Term(reply.term).recovery() < term.recovery() => {
                ("it belongs to the group from before the recovery, and must be stopped", true)
            }
            Answer::Formed(_, Ok(reply)) => match check_leader_view(reply, me) {
                Ok(()) => {
                    let directory = directory_to_bytes(directory);
                    let mut replicas = reply.members.iter().filter_map(|it| it.replica.as_ref());
                    let is_member = replicas.any(|it| it.directory == directory);
                    let loss = possible_loss(reply, applied, is_member).filter(|_| !is_unformed);
                    return loss.map_or(Verdict::Held { is_member }, Verdict::MayLackEntries);
                }
                Err(reason) => (reason, true),
            },
        };
        reasons.push(format!("{node}: {reason}"));
        can_help |= may_help;
    }
    let all_unformed = answers.iter().all(|(_, answer)| matches!(answer, Answer::Unformed));
    if is_unformed && all_unformed && !answers.is_empty() {
        Verdict::Unformed
    } else if can_help {
        Verdict::Unconfirmed(reasons.join("; "))
    } else {
        Verdict::Needed
    }
}

/// Checks that the leader's `reply` lets this node delete its replica, which has reached `term` and
/// `applied`.
pub(crate) fn check_deletion(
    reply: &v1::MembersReply,
    me: &NodeName,
    term: Term,
    applied: LogIndex,
) -> Result<(), &'static str> {
    if reply.members.iter().any(|it| it.replica.as_ref().is_none_or(|it| it.node == me.as_str())) {
        return Err("the group has a replica on this node");
    }
    check_holders(reply, me, term, applied)
}

/// Checks that other nodes hold all that a replica has stored up to `term` and `applied`. The shard
/// of `reply` may also stem from a later split, which continues terms and indexes.
pub(crate) fn check_holders(
    reply: &v1::MembersReply,
    me: &NodeName,
    term: Term,
    applied: LogIndex,
) -> Result<(), &'static str> {
    // A recovery and a discarded log both make the term jump. A replica without a term is empty.
    if term != Term::ZERO && term.0 / TERMS_SKIPPED != reply.term / TERMS_SKIPPED {
        return Err(
            "an operator has recovered the shard or discarded a log, so writes may be lost",
        );
    }
    if applied.0 > reply.committed {
        return Err("this replica is ahead of the leader's commit index");
    }
    check_leader_view(reply, me)
}

/// Checks that live voters on other nodes are a majority, and have all acknowledged entries.
fn check_leader_view(reply: &v1::MembersReply, me: &NodeName) -> Result<(), &'static str> {
    let is_mine = |member: &&v1::Member| {
        member.replica.as_ref().is_none_or(|replica| replica.node == me.as_str())
    };
    let mine = reply.members.iter().filter(is_mine);
    // The leader's lease may rest on this replica, or a copy of its directory runs elsewhere.
    if mine.clone().any(|member| member.active) {
        return Err("the leader has just heard from a replica of this node");
    }
    // Old acknowledgements of this node can still commit entries.
    let needed = mine.map(|member| member.matched).fold(reply.committed, u64::max);
    let voters = reply.members.iter().filter(|member| member.voter);
    let holds = |member: &&v1::Member| {
        !is_mine(member) && member.active && !member.resyncing && member.matched >= needed
    };
    if voters.clone().filter(holds).count() * 2 > voters.count() {
        Ok(())
    } else {
        Err("too few other voters have all committed entries")
    }
}

/// Why even a majority may lack entries that were once committed.
///
/// Terms do not show when or how often a log was discarded. After the first time, no node of the
/// group can therefore prove that the group has all of its entries.
const fn possible_loss(
    reply: &v1::MembersReply,
    applied: u64,
    is_member: bool,
) -> Option<&'static str> {
    let term = Term(reply.term);
    if term.since_recovery() >= TERMS_SKIPPED {
        Some("its term shows that an operator has discarded the log of a replica")
    } else if term.recovery() > 0 && !is_member {
        Some("an operator has recovered the shard without this node")
    } else if applied > reply.committed {
        Some("this node's checkpoint is ahead of the leader's commit index")
    } else {
        None
    }
}

fn has_other_voters(answer: &Answer, voters: &BTreeSet<u64>) -> bool {
    let Answer::Formed(group, _) = answer else { return false };
    group.voters.iter().copied().collect::<BTreeSet<_>>() != *voters
}

/// Whether every majority of the group includes a voter on this node.
fn needs(group: &v1::FormationRecord, me: &NodeName) -> bool {
    let is_mine = |id: u64| group.replicas.iter().any(|it| it.id == id && it.node == me.as_str());
    let others = group.voters.iter().filter(|id| !is_mine(**id));
    others.count() * 2 <= group.voters.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HELD: Verdict = Verdict::Held { is_member: true };

    /// Replica `id` is on the node `n{id}`, in the directory `id`. The asking node is `n1`.
    fn replica(id: u64) -> v1::ReplicaInfo {
        let directory = directory_to_bytes(id.into());
        v1::ReplicaInfo { id, node: format!("n{id}"), directory, ..Default::default() }
    }

    /// A leader that has committed 100 entries. Each voter has an id, `active` and `matched`.
    fn led(voters: &[(u64, bool, u64)]) -> Answer {
        let member = |&(id, active, matched): &(u64, bool, u64)| {
            let replica = Some(replica(id));
            v1::Member { replica, voter: true, active, matched, ..Default::default() }
        };
        let members = voters.iter().map(member).collect();
        let reply = v1::MembersReply { committed: 100, members, ..Default::default() };
        Answer::Formed(v1::FormationRecord::default(), Ok(reply))
    }

    fn leaderless(voters: &[u64]) -> Answer {
        let (voters, replicas) = (voters.to_vec(), voters.iter().copied().map(replica).collect());
        let group = v1::FormationRecord { voters, replicas, ..Default::default() };
        Answer::Formed(group, Err("no leader".to_owned()))
    }

    fn verdict(is_unformed: bool, answers: &[Answer]) -> Verdict {
        let other = "other".parse().unwrap();
        let answers: Vec<_> = answers.iter().map(|answer| (&other, answer)).collect();
        judge(&"n1".parse().unwrap(), 1, is_unformed, (Term::ZERO, 100), &answers)
    }

    fn is_unconfirmed(answers: &[Answer]) -> bool {
        matches!(verdict(false, answers), Verdict::Unconfirmed(_))
    }

    #[test]
    fn a_replica_is_deleted_only_if_the_group_has_all_it_had() {
        let may_delete = |voters: &[_], theirs: Term, own, applied| {
            let Answer::Formed(_, Ok(reply)) = led(voters) else { unreachable!() };
            let reply = v1::MembersReply { term: theirs.0, ..reply };
            check_deletion(&reply, &"n1".parse().unwrap(), own, LogIndex(applied)).is_ok()
        };
        let (held, term) = ([(2, true, 100), (3, true, 100), (4, false, 0)], Term(5));
        let recovered = term.after_recovery(1);
        assert!(may_delete(&held, Term(9), term, 100));
        assert!(may_delete(&held, recovered, recovered, 100));
        assert!(may_delete(&held, recovered, Term::ZERO, 0));
        assert!(!may_delete(&held, term, term, 101));
        for (theirs, own) in [(recovered, term), (term, recovered), (Term(TERMS_SKIPPED + 3), term)]
        {
            assert!(!may_delete(&held, theirs, own, 100), "{theirs} {own}");
        }
        for voters in [
            [(2, true, 100), (3, true, 99), (4, false, 100)],
            [(1, false, 100), (2, true, 100), (3, true, 100)],
        ] {
            assert!(!may_delete(&voters, term, term, 100), "{voters:?}");
        }
    }

    #[test]
    fn a_majority_on_other_nodes_must_be_alive_and_have_all_entries() {
        let silent = Answer::Silent("refused".to_owned());
        let three = led(&[(1, false, 90), (2, true, 100), (3, true, 100)]);
        assert_eq!(verdict(false, &[silent, three]), HELD);
        let five = [(1, false, 0), (2, false, 0), (3, true, 100), (4, true, 100), (5, true, 101)];
        assert_eq!(verdict(false, &[led(&five)]), HELD);
        for voters in [
            // Only the leader and this node have entry 100.
            &[(1, false, 100), (2, true, 100), (3, true, 99)][..],
            // This node's acknowledgement can still commit entry 101.
            &[(1, false, 101), (2, true, 101), (3, true, 100)],
            &[(1, false, 90), (2, true, 100), (3, false, 100)],
            &[(1, true, 90), (2, true, 100), (3, true, 100)],
            &[(1, false, 100), (2, true, 100)],
            &[(1, false, 100), (2, true, 100), (3, true, 100), (4, false, 100)],
        ] {
            assert!(is_unconfirmed(&[led(voters)]), "{voters:?}");
        }
    }

    #[test]
    fn learners_and_resyncing_voters_do_not_count() {
        let changes: [fn(&mut v1::Member); 2] = [|it| it.voter = false, |it| it.resyncing = true];
        for change in changes {
            let mut answer = led(&[(1, false, 90), (2, true, 100), (3, true, 100)]);
            let Answer::Formed(_, Ok(reply)) = &mut answer else { unreachable!() };
            change(&mut reply.members[2]);
            assert!(is_unconfirmed(&[answer]));
        }
    }

    #[test]
    fn a_group_that_may_have_lost_entries_does_not_replace_this_node() {
        let changes: [fn(&mut v1::MembersReply); 2] =
            [|it| it.term = TERMS_SKIPPED, |it| it.committed = 99];
        for change in changes {
            let mut answer = led(&[(1, false, 90), (2, true, 100), (3, true, 100)]);
            let Answer::Formed(_, Ok(reply)) = &mut answer else { unreachable!() };
            change(reply);
            assert!(matches!(verdict(false, &[answer]), Verdict::MayLackEntries(_)));
        }
    }

    #[test]
    fn a_recovered_group_replaces_only_its_own_members() {
        let mut answer = led(&[(1, false, 90), (2, true, 100), (3, true, 100)]);
        let Answer::Formed(_, Ok(reply)) = &mut answer else { unreachable!() };
        reply.term += Term::ZERO.after_recovery(1).0;
        assert_eq!(verdict(false, &[answer.clone()]), Verdict::Held { is_member: true });
        let Answer::Formed(_, Ok(reply)) = &mut answer else { unreachable!() };
        reply.members.remove(0);
        assert!(matches!(verdict(false, &[answer]), Verdict::MayLackEntries(_)));
    }

    #[test]
    fn a_change_of_the_voters_is_noticed() {
        assert!(has_other_voters(&leaderless(&[1, 2]), &[1].into()));
        assert!(!has_other_voters(&leaderless(&[2, 1]), &[1, 2].into()));
        assert!(!has_other_voters(&Answer::Unformed, &[1].into()));
    }

    #[test]
    fn a_removed_replica_is_not_a_member() {
        let others = led(&[(2, true, 100), (3, true, 100)]);
        assert_eq!(verdict(false, &[others]), Verdict::Held { is_member: false });
    }

    #[test]
    fn a_node_is_needed_if_no_other_node_can_ever_help() {
        assert_eq!(verdict(false, &[]), Verdict::Needed);
        assert_eq!(verdict(false, &[leaderless(&[1])]), Verdict::Needed);
        assert_eq!(verdict(false, &[leaderless(&[1, 2])]), Verdict::Needed);
        assert!(is_unconfirmed(&[leaderless(&[1, 2, 3])]));
        assert!(is_unconfirmed(&[leaderless(&[2, 3])]));
        assert!(is_unconfirmed(&[leaderless(&[1, 2]), Answer::Silent(String::new())]));
    }

    #[test]
    fn empty_peers_prove_nothing_about_a_formed_replica() {
        let empty = [Answer::Unformed, Answer::Unformed];
        assert_eq!(verdict(false, &empty), Verdict::Needed);
        assert_eq!(verdict(true, &empty), Verdict::Unformed);
        assert_eq!(verdict(true, &[]), Verdict::Needed);
        let one_formed = [Answer::Unformed, leaderless(&[1, 2, 3])];
        assert!(matches!(verdict(true, &one_formed), Verdict::Unconfirmed(_)));
    }
}
