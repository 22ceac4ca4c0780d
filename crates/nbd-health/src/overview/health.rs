//! The conditions that make a shard degraded, and advice for a serving shard.

use nbd_api::{Member, MemberRole};

use nbd_model::{ShardId, Term};
use nbd_rpc::v1::status_reply::Role;

use super::Overview;
use super::majority::spare_voters;
use crate::limits::{LAG_MAX, WRITABLE_MIN};

impl Overview {
    /// Says so if a group from before a recovery serves. The shard's leader has answered in `term`.
    pub(super) fn second_group(&self, shard: ShardId, term: Term) -> Option<String> {
        let statuses = self.nodes.keys().filter_map(|node| self.replica_status(node, shard));
        let mut leaders = statuses.filter(|status| status.role() == Role::Leader);
        let is_split = leaders.any(|leader| Term(leader.term).recovery() != term.recovery())
            || self.map.as_ref().is_some_and(|map| map.supersedes(shard, term));
        is_split.then(|| {
            "a group from before a recovery has a leader: stop the nodes that were lost".to_owned()
        })
    }

    /// Why a serving shard is degraded, or `None` if it is healthy.
    pub(super) fn degraded_reason(&self, shard: ShardId, members: &[Member]) -> Option<String> {
        let voters = members.iter().filter(|member| member.role != MemberRole::Learner);
        let problem = |member| member_problem(member, !self.nodes.is_empty());
        let mut reasons: Vec<String> = voters.clone().filter_map(problem).collect();
        let (voters, wanted) = (voters.count(), self.wanted_voters(shard));
        if voters < wanted {
            let vote = if voters == 1 { "replica votes" } else { "replicas vote" };
            reasons.push(format!("{voters} {vote}, and {wanted} are configured"));
            let learners = members.iter().filter(|member| member.role == MemberRole::Learner);
            reasons
                .extend(learners.map(|it| format!("the replica on {} does not vote yet", it.node)));
            let lacking = self.nodes_without_replica(shard, members);
            reasons.extend(lacking.map(|node| format!("{node} has no replica")));
        }
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    /// What the operator should know about a serving shard. It does not change the status.
    pub(super) fn advice(&self, shard: ShardId, members: &[Member]) -> Option<String> {
        let mut advice = Vec::new();
        if spare_voters(members) == 0 {
            advice.push("the loss of one more voter stops I/O".to_owned());
        }
        let down = self.down_nodes(shard);
        if let Some(denied) = self.advice_for_denied(&down) {
            advice.push(denied);
        } else if !down.is_empty() {
            let remedy = self.remedy_for_loss(shard, members, &down);
            advice.push(format!("{}, or {remedy}", self.way_back(&down)));
        }
        let voters = members.iter().filter(|member| member.role != MemberRole::Learner).count();
        let wanted = self.wanted_voters(shard);
        if voters < wanted && self.followed_map().is_some() {
            let text = "the planner adds replicas (see `nbdctl cluster plan`), unless you accept \
                        fewer with `nbdctl cluster set --replicas`";
            advice.push(text.to_owned());
        } else if voters < wanted {
            if self.configured.get(&shard).is_some_and(|nodes| nodes.len() < wanted) {
                advice.push(
                    "join further nodes, or lower `nbdctl cluster set --replicas`".to_owned(),
                );
            }
            let running =
                self.nodes_without_replica(shard, members).filter(|it| !down.contains(it));
            advice.extend(running.map(|node| {
                format!(
                    "run `nbdctl shard add {shard} {node}`, which deletes any old data of this \
                     shard on {node}, or remove the node from the configuration"
                )
            }));
        }
        // During a replacement, the old and the new replica both vote for a moment.
        let reply = self.shards.get(&shard).and_then(|reply| reply.as_ref().ok());
        if voters > wanted + reply.map_or(0, |reply| reply.replacements.len()) {
            advice.push(format!(
                "{voters} replicas vote, but only {wanted} are configured: remove a replica with \
                 `nbdctl shard remove`, or add its node to the configuration"
            ));
            let configured = self.configured.get(&shard).map_or(&[][..], Vec::as_slice);
            let extra = members.iter().filter(|member| !configured.contains(&member.node));
            advice.extend(
                extra.map(|it| format!("replica {} on {} is not configured", it.replica, it.node)),
            );
        }
        (!advice.is_empty()).then(|| advice.join("; "))
    }

    /// The configured nodes of `shard` that host none of its members.
    fn nodes_without_replica(
        &self,
        shard: ShardId,
        members: &[Member],
    ) -> impl Iterator<Item = &str> {
        let configured = self.configured.get(&shard).into_iter().flatten().map(String::as_str);
        configured.filter(|node| members.iter().all(|member| member.node != *node))
    }
}

fn member_problem(member: &Member, has_asked_nodes: bool) -> Option<String> {
    let Member { replica, node, alive, lag, writable, resync, .. } = member;
    let who = format!("replica {replica} on {node}");
    if member.diverged {
        return Some(format!("{who} has stopped, because it has another history"));
    }
    if !alive {
        return Some(format!("{who} is not responding"));
    }
    if resync.is_some() {
        return Some(format!("{who} is resyncing"));
    }
    if member.stalled {
        return Some(format!(
            "{who} is {lag} entries behind, and takes no entries: see its log, unless it is only \
             working through large trims"
        ));
    }
    if *lag > LAG_MAX {
        return Some(format!("{who} is {lag} entries behind"));
    }
    match writable {
        None => has_asked_nodes.then(|| format!("node {node} does not answer the control API")),
        Some(0) => Some(format!(
            "the disk of {who} is full: new data is refused, and other writes may wait until \
             there is space"
        )),
        Some(bytes) if *bytes < WRITABLE_MIN => {
            Some(format!("{who} has {} left to write to", nbd_api::human::amount(*bytes)))
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter() -> Member {
        Member {
            replica: 2,
            node: "n2".to_owned(),
            role: MemberRole::Voter,
            alive: true,
            lag: 0,
            stalled: false,
            diverged: false,
            writable: Some(1 << 40),
            resync: None,
        }
    }

    #[test]
    fn reasons_name_the_replica_and_the_problem() {
        let overview = Overview {
            configured: [(ShardId(0), vec!["n2".to_owned(), "n3".to_owned()])].into(),
            ..Overview::default()
        };
        let degraded_reason = |members: &[Member]| overview.degraded_reason(ShardId(0), members);
        assert_eq!(degraded_reason(&[voter(), voter()]), None);
        let learner = Member { role: MemberRole::Learner, alive: false, ..voter() };
        assert_eq!(degraded_reason(&[voter(), voter(), learner]), None, "learners are extra");
        let few = degraded_reason(&[voter()]).unwrap();
        assert_eq!(few, "1 replica votes, and 2 are configured; n3 has no replica");
        assert_eq!(degraded_reason(&[voter(), voter(), voter()]), None);
        let many = overview.advice(ShardId(0), &[voter(), voter(), voter()]).unwrap();
        assert!(many.starts_with("3 replicas vote, but only 2 are configured: "), "{many}");
        let gone = degraded_reason(&[voter(), Member { alive: false, ..voter() }]).unwrap();
        assert_eq!(gone, "replica 2 on n2 is not responding");
        let stalled = degraded_reason(&[voter(), Member { lag: 3, stalled: true, ..voter() }]);
        assert!(stalled.unwrap().starts_with("replica 2 on n2 is 3 entries behind, and takes no"));
        let full = degraded_reason(&[voter(), Member { writable: Some(4096), ..voter() }]).unwrap();
        assert_eq!(full, "replica 2 on n2 has 4KiB left to write to");
        let full = degraded_reason(&[voter(), Member { writable: Some(0), ..voter() }]).unwrap();
        assert!(full.starts_with("the disk of replica 2 on n2 is full: "), "{full}");
    }
}
