//! Counts the voters on which a shard can rely, now and after some nodes have stopped.

use std::collections::BTreeSet;

use nbd_api::{Member, MemberRole, StopBlocker, StopCheck};
use nbd_model::ShardId;
use nbd_rpc::v1::status_reply::Role;

use super::Overview;
use crate::limits::CAUGHT_UP_LAG_MAX;

impl Overview {
    /// Checks that every queried shard keeps a healthy majority without `nodes`.
    pub fn check_stop(&self, nodes: &BTreeSet<&str>) -> StopCheck {
        let blockers = self.shards.iter().filter_map(|(shard, reply)| match reply {
            Ok(reply) => stop_blocker(*shard, &self.view(*shard, reply).members, nodes),
            Err(_) if nodes.iter().all(|node| self.is_apart(node, *shard)) => None,
            Err(_) => {
                let down = self.down_nodes(*shard).into_iter();
                let down: Vec<String> = down.map(|node| format!("{node} is down")).collect();
                let cause =
                    if down.is_empty() { "no leader answers".into() } else { down.join(", ") };
                let reason = format!("shard {shard} has no majority now: {cause}");
                let hosted = nodes.iter().any(|node| self.shards_of(node).contains(shard));
                let (all_voters, others_healthy) = (false, false);
                Some(StopBlocker { shard: shard.0, all_voters, hosted, others_healthy, reason })
            }
        });
        let blockers: Vec<StopBlocker> = blockers.collect();
        let nodes = nodes.iter().map(|node| (*node).to_owned()).collect();
        StopCheck { ok: blockers.is_empty(), nodes, blockers }
    }

    /// Whether `node` has no part in a shard that is down. A file can be too old to tell.
    fn is_apart(&self, node: &str, shard: ShardId) -> bool {
        self.followed_map().is_some()
            && !self.shards_of(node).contains(&shard)
            && self.replica_status(node, shard).is_none()
    }

    /// Explains a shard that does not answer, if too few of its nodes do. If none does, the errors
    /// of the calls say more, because the control API may be the one that is cut off or refused.
    pub(super) fn missing_majority(&self, shard: ShardId) -> Option<String> {
        let (down, all) = (self.down_nodes(shard), self.configured.get(&shard)?.len());
        if !down.is_empty() && self.is_forming() {
            return Some(format!("waiting for {} to form the cluster", down.join(" and ")));
        }
        let (names, verb) = (down.join(", "), if down.len() == 1 { "is" } else { "are" });
        (all.div_ceil(2)..all).contains(&down.len()).then(|| {
            if down.iter().all(|node| self.is_denied(node)) {
                return format!("shard {shard} has no majority from here: TLS fails to {names}");
            }
            format!("shard {shard} has no majority: {names} {verb} down")
        })
    }

    /// What to do about a shard that does not answer.
    pub(super) fn advice_without_majority(&self, shard: ShardId) -> String {
        let down = self.down_nodes(shard);
        let last_resort = if self.can_give_up() {
            format!(". If no disk is left, `nbdctl shard give-up {shard}` starts the shard empty")
        } else {
            String::new()
        };
        let mut configured = self.configured.get(&shard).into_iter().flatten();
        if configured.any(|node| self.loses_large_packets(node)) {
            return "nodes run, but links to them drop large packets, so this control API may not \
                    see the leader: correct the MTU, and run `nbdctl health` on another machine"
                .to_owned();
        }
        if let Some(advice) = self.advice_for_denied(&down) {
            let off = Vec::from_iter(down.iter().copied().filter(|node| !self.is_denied(node)));
            let all = self.configured.get(&shard).map_or(0, Vec::len);
            // Even with working TLS, the running nodes would be no majority.
            let next = if off.len() >= all.div_ceil(2) {
                format!(
                    "Also start {}; if their data is lost, see \"Lost majority\" in RECOVERY.md",
                    off.join(", ")
                )
            } else {
                "Recover nothing, and run `nbdctl health` on another machine".to_owned()
            };
            return format!("{advice}. {next}");
        }
        if down.is_empty() {
            return format!(
                "all configured nodes run: check their logs and the network between \
                 them{last_resort}"
            );
        }
        if self.is_forming() {
            return format!(
                "start {}; a new cluster forms once all its nodes run. If the cluster is not new, \
                 the running nodes lack their data: check their data directories first",
                down.join(", ")
            );
        }
        let reinstalled = if down.iter().any(|node| self.is_enrolled(node)) {
            " A machine with a new system disk returns with `nbdctl invite machine NAME --replace`."
        } else {
            ""
        };
        format!(
            "start {}; I/O continues once a majority is back.{reinstalled} \
             If the data of a majority is lost, \
             keep all remaining data directories and see \"Lost majority\" in RECOVERY.md \
             for `nbdctl recover`{last_resort}",
            down.join(", ")
        )
    }

    /// What to do if some of the nodes that are `down` run, but with certificates that do not fit.
    pub(super) fn advice_for_denied(&self, down: &[&str]) -> Option<String> {
        let denied = Vec::from_iter(down.iter().copied().filter(|node| self.is_denied(node)));
        let remedy = if self.access.as_ref().is_some_and(|access| !access.has_bundle) {
            "a machine that is revoked, or has missed a change of the CA, must join with the token \
             of `nbdctl invite machine NAME --replace`; otherwise check the clocks"
        } else {
            "check the CAs, the certificates and the clocks on both sides"
        };
        let verb = if denied.len() == 1 { "runs" } else { "run" };
        (!denied.is_empty())
            .then(|| format!("{} {verb}, but TLS fails: {remedy}", denied.join(", ")))
    }

    fn is_denied(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(|node| node.denial.is_some())
    }

    /// Whether nodes answer, and nothing shows that their cluster has ever run.
    fn is_forming(&self) -> bool {
        let mut replies = self.reports().map(|(_, reply)| reply).peekable();
        self.map.is_none()
            && replies.peek().is_some()
            && replies.all(|reply| {
                let mut statuses = reply.shards.iter().map(|hosted| hosted.status.as_ref());
                reply.cluster_id.is_empty()
                    && !reply.shards.is_empty()
                    && statuses.all(|it| it.is_some_and(|it| it.role() == Role::Forming))
            })
    }

    /// The configured nodes of `shard` that do not answer, and are not known to run.
    pub(super) fn down_nodes(&self, shard: ShardId) -> Vec<&str> {
        let configured = self.configured.get(&shard).into_iter().flatten().map(String::as_str);
        let is_down = |name: &&str| self.nodes.get(*name).is_some_and(|node| node.answer.is_err());
        configured.filter(is_down).filter(|node| !self.loses_large_packets(node)).collect()
    }

    /// Whether another node gets only small packets through to `node`, which thus runs.
    fn loses_large_packets(&self, node: &str) -> bool {
        let facts = self.reports().filter_map(|(_, reply)| reply.facts.as_ref());
        facts.flat_map(|it| &it.broken_links).any(|it| it.drops_large_packets && it.peer == node)
    }
}

/// How many more voters a shard can lose without stopping.
pub(super) fn spare_voters(members: &[Member]) -> u32 {
    let healthy = voters(members).filter(|voter| unreliability(voter).is_none()).count();
    u32::try_from(healthy.saturating_sub(majority(members))).unwrap_or(u32::MAX)
}

pub(super) fn voters(members: &[Member]) -> impl Iterator<Item = &Member> {
    members.iter().filter(|member| member.role != MemberRole::Learner)
}

fn majority(members: &[Member]) -> usize {
    voters(members).count() / 2 + 1
}

fn stop_blocker(shard: ShardId, members: &[Member], nodes: &BTreeSet<&str>) -> Option<StopBlocker> {
    let stops = |member: &Member| nodes.contains(member.node.as_str());
    let reason = lost_majority(members, nodes).or_else(|| {
        let reason = lost_majority(&after_promotions(members, nodes), nodes)?;
        Some(format!("{reason} once its learner votes"))
    })?;
    let mut others = members.iter().filter(|member| !stops(member));
    Some(StopBlocker {
        shard: shard.0,
        all_voters: voters(members).all(stops),
        hosted: members.iter().any(stops),
        others_healthy: others.all(|member| unreliability(member).is_none()),
        reason: format!("shard {shard} {reason}"),
    })
}

/// The members once the running learners on `nodes` vote. A learner requests this by itself, so it
/// can happen between the check and the stop.
fn after_promotions(members: &[Member], nodes: &BTreeSet<&str>) -> Vec<Member> {
    let mut after = members.to_vec();
    for member in members {
        let runs = member.alive || member.writable.is_some();
        if member.role == MemberRole::Learner && runs && nodes.contains(member.node.as_str()) {
            // A promotion first removes the predecessors on the same node.
            after.retain(|other| other.node != member.node);
            after.push(Member { role: MemberRole::Voter, ..member.clone() });
        }
    }
    after
}

/// Why the voters lack a healthy majority without `nodes`, or `None` if they keep one.
fn lost_majority(members: &[Member], nodes: &BTreeSet<&str>) -> Option<String> {
    let total = voters(members).count();
    let staying: Vec<&Member> =
        voters(members).filter(|voter| !nodes.contains(voter.node.as_str())).collect();
    let mut causes: Vec<String> = staying.iter().copied().filter_map(unreliability).collect();
    if staying.len() - causes.len() >= majority(members) {
        return None;
    }
    if total == 1 && staying.is_empty() {
        causes.push("it has only one voter".to_owned());
    } else if staying.len() < majority(members) {
        causes.push(format!("{} of its {total} voters would remain", staying.len()));
    }
    let effect = match staying.len() == total {
        true => "has no healthy majority now",
        false => "would lose its majority",
    };
    Some(format!("{effect}: {}", causes.join(", ")))
}

/// Why a majority cannot rely on `voter`, or `None` if it can.
pub(super) fn unreliability(voter: &Member) -> Option<String> {
    let Member { node, alive, lag, writable, resync, .. } = voter;
    // Only a node that answers reports its space. The leader notices a stopped node later.
    Some(match writable {
        None if *alive => format!("{node} does not answer the control API"),
        None => format!("{node} is down"),
        _ if voter.diverged => format!("{node} has another history"),
        _ if !alive => format!("{node} does not answer the leader"),
        _ if resync.is_some() => format!("{node} is resyncing"),
        _ if voter.stalled => format!("{node} takes no entries"),
        _ if *lag > CAUGHT_UP_LAG_MAX => format!("{node} is {lag} entries behind"),
        Some(0) => format!("the disk of {node} is full"),
        Some(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use nbd_api::Resync;

    use super::*;
    use crate::overview::NodeView;

    fn voter(replica: u64) -> Member {
        Member {
            replica,
            node: format!("n{replica}"),
            role: MemberRole::Voter,
            alive: true,
            lag: 0,
            stalled: false,
            diverged: false,
            writable: Some(1 << 40),
            resync: None,
        }
    }

    fn reason(members: &[Member], nodes: &[&str]) -> Option<String> {
        stop_blocker(ShardId(0), members, &nodes.iter().copied().collect()).map(|it| it.reason)
    }

    #[test]
    fn a_majority_of_all_voters_must_remain() {
        for (count, spare) in [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2)] {
            let members: Vec<Member> = (1..=count).map(voter).collect();
            assert_eq!(spare_voters(&members) as usize, spare);
            let nodes = ["n1", "n2", "n3"];
            assert_eq!(reason(&members, &nodes[..spare]), None, "{count} voters");
            assert!(reason(&members, &nodes[..=spare]).is_some(), "{count} voters");
        }
        let stalled = [voter(1), voter(2), Member { lag: 1, stalled: true, ..voter(3) }];
        assert!(reason(&stalled, &["n1"]).unwrap().ends_with("n3 takes no entries"));
        let only = "shard 0 would lose its majority: it has only one voter";
        assert_eq!(reason(&[voter(1)], &["n1"]).unwrap(), only);
        let learner = Member { role: MemberRole::Learner, ..voter(3) };
        let members = [voter(1), voter(2), learner];
        let half = "shard 0 would lose its majority: 1 of its 2 voters would remain";
        assert_eq!(reason(&members, &["n1"]).unwrap(), half);
        assert_eq!(reason(&members, &["n3"]), None);
    }

    #[test]
    fn a_failure_of_tls_hides_no_lost_majority() {
        let advice = |denied: [bool; 3]| {
            let node = |(number, is_denied): (u8, bool)| {
                let denial = is_denied.then_some(crate::cluster::Denial::Other);
                let (grpc, answer) = (String::new(), Err(String::new()));
                (format!("n{number}"), NodeView { grpc, answer, clock: None, denial })
            };
            let nodes = BTreeMap::from_iter((1..).zip(denied).map(node));
            let configured = [(ShardId(0), nodes.keys().cloned().collect())].into();
            let overview = Overview { nodes, configured, ..Overview::default() };
            overview.advice_without_majority(ShardId(0))
        };
        assert!(advice([true, true, false]).contains("Recover nothing"));
        assert!(advice([true, false, false]).contains("Also start n2, n3"));
    }

    #[test]
    fn a_running_learner_may_vote_before_it_stops() {
        let learner = Member { role: MemberRole::Learner, ..voter(2) };
        let found = reason(&[voter(1), learner.clone()], &["n2"]).unwrap();
        assert!(found.ends_with("1 of its 2 voters would remain once its learner votes"));
        let down = Member { alive: false, writable: None, ..learner.clone() };
        assert_eq!(reason(&[voter(1), down], &["n2"]), None);
        let predecessor = Member { alive: false, ..voter(2) };
        assert_eq!(reason(&[voter(1), voter(3), predecessor, learner], &["n2"]), None);
    }

    #[test]
    fn a_drain_fails_only_for_an_unhealthy_replica_of_a_hosted_shard() {
        let fails = |members: &[Member], node| {
            stop_blocker(ShardId(0), members, &[node].into()).unwrap().fails_drain()
        };
        let behind = |replica| Member { lag: 1001, ..voter(replica) };
        assert!(!fails(&[voter(1)], "n1"));
        assert!(!fails(&[voter(1), voter(2)], "n1"));
        assert!(fails(&[voter(1), voter(2), behind(3)], "n1"));
        assert!(!fails(&[voter(1), behind(2), behind(3)], "n4"));
    }

    #[test]
    fn only_healthy_voters_count() {
        let resync = Some(Resync { bytes_done: 0, bytes_total: 0, seconds_left: None });
        for (third, cause) in [
            (Member { alive: false, writable: None, ..voter(3) }, "n3 is down"),
            (Member { writable: None, ..voter(3) }, "n3 does not answer the control API"),
            (Member { alive: false, ..voter(3) }, "n3 does not answer the leader"),
            (Member { resync, ..voter(3) }, "n3 is resyncing"),
            (Member { lag: 1001, ..voter(3) }, "n3 is 1001 entries behind"),
            (Member { writable: Some(0), ..voter(3) }, "the disk of n3 is full"),
        ] {
            let members = [voter(1), voter(2), third];
            let expected = format!("shard 0 would lose its majority: {cause}");
            assert_eq!(reason(&members, &["n1"]), Some(expected));
            assert_eq!(reason(&members, &["n3"]), None, "the unhealthy node itself may stop");
            assert_eq!(spare_voters(&members), 0);
        }
    }
}
