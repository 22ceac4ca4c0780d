//! Finds broken links between two running nodes, and between a load balancer and the nodes.

use nbd_api::{HealthWarning, WarningKind};
use nbd_rpc::v1;

use super::{Overview, warning};
use crate::limits::{LINK_DOWN_MS_MIN, PEER_UPTIME_MS_MIN};

const CHECK_NETWORK: &str = "check the network, the firewalls and the MTU between the two machines";

const CHECK_MTU: &str = "give both machines, and all switch ports and tunnels between them, the \
                         same MTU; `ping -M do -s SIZE` finds the largest packet that passes";

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let mut warnings = Vec::new();
    for (node, reply) in overview.reports() {
        let links = reply.facts.iter().flat_map(|facts| &facts.broken_links);
        warnings.extend(links.filter_map(|link| judge(overview, node, link)));
    }
    warnings.sort_by(|a, b| (&a.node, &a.peer).cmp(&(&b.node, &b.peer)));
    // A load balancer needs a moment to follow nodes that have just started.
    let facts = overview.reports().filter_map(|(_, reply)| reply.facts.as_ref());
    if facts.map(|it| it.uptime_ms).min() >= Some(PEER_UPTIME_MS_MIN) {
        warnings.extend(overview.running_balancers().iter().filter_map(judge_balancer));
    }
    warnings
}

fn judge_balancer(balancer: &v1::KnownBalancer) -> Option<HealthWarning> {
    let v1::BalancerLinks { follows_no_node, detoured_node } = balancer.links.as_ref()?;
    let who = format!("the load balancer {}", balancer.name);
    if *follows_no_node {
        let message = format!("{who} reports to the nodes, but learns no leader from them");
        let advice = "check its log, and the MTU of its machine and its switch port".to_owned();
        return Some(warning(WarningKind::LinkDown, None, message, advice));
    }
    (!detoured_node.is_empty()).then(|| {
        let message = format!("{who} reaches {detoured_node} only through another node");
        let warning = warning(WarningKind::LinkDown, None, message, CHECK_NETWORK.to_owned());
        warning.of_peer(detoured_node)
    })
}

/// A peer that is down or has just started explains a missing connection, so the link is not named.
fn judge(overview: &Overview, node: &str, link: &v1::BrokenLink) -> Option<HealthWarning> {
    let v1::BrokenLink { peer, address, down_ms, reason, drops_large_packets } = link;
    let target = overview.nodes.get(peer)?;
    let facts = target.answer.as_ref().ok().and_then(|reply| reply.facts.as_ref());
    // The link that drops large packets may drop the peer's answer to the control API too.
    let runs = *drops_large_packets || facts.is_some_and(|it| it.uptime_ms >= PEER_UPTIME_MS_MIN);
    if *down_ms < LINK_DOWN_MS_MIN || !runs {
        return None;
    }
    let advice = if *drops_large_packets {
        CHECK_MTU.to_owned()
    } else if *address == target.grpc || overview.followed_map().is_some() {
        CHECK_NETWORK.to_owned()
    } else {
        format!(
            "the control API reaches {peer} at {}: correct the address in the cluster file of \
             {node}, or {CHECK_NETWORK}",
            target.grpc
        )
    };
    let message = format!("{node} cannot reach {peer} at {address}: {reason}");
    let warning = warning(WarningKind::LinkDown, Some(node), message, advice);
    Some(warning.of_peer(peer))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{messages, overview};
    use super::*;

    fn misses_n2(address: &str, down_ms: u64) -> Option<v1::NodeFacts> {
        let (peer, address, reason) = ("n2".into(), address.into(), "refused".into());
        let broken_links =
            vec![v1::BrokenLink { peer, address, down_ms, reason, drops_large_packets: false }];
        Some(v1::NodeFacts { broken_links, ..<_>::default() })
    }

    fn up_for(uptime_ms: u64) -> Option<v1::NodeFacts> {
        Some(v1::NodeFacts { uptime_ms, ..<_>::default() })
    }

    #[test]
    fn a_broken_link_and_a_wrong_address_get_different_advice() {
        let cut = overview([misses_n2("10.0.0.2:7400", 3000), up_for(5000)]);
        assert_eq!(messages(&cut), ["n1 cannot reach n2 at 10.0.0.2:7400: refused"]);
        assert!(cut.warnings()[0].advice.starts_with("check the network"));
        let wrong = overview([misses_n2("10.0.0.9:7400", 3000), up_for(5000)]).warnings().remove(0);
        assert_eq!((wrong.node.as_deref(), wrong.peer.as_deref()), (Some("n1"), Some("n2")));
        assert!(wrong.advice.starts_with("the control API reaches n2 at 10.0.0.2:7400: correct"));
    }

    #[test]
    fn a_link_that_drops_large_packets_is_named_although_its_peer_is_silent() {
        let mut facts = misses_n2("10.0.0.2:7400", 3000);
        facts.as_mut().unwrap().broken_links[0].drops_large_packets = true;
        let mut overview = overview([facts, None]);
        overview.nodes.get_mut("n2").unwrap().answer = Err("no answer".to_owned());
        let warning = overview.warnings().remove(0);
        assert_eq!((warning.peer.as_deref(), warning.advice.as_str()), (Some("n2"), CHECK_MTU));
        // The control API may be the one behind the link, so it must not advise a recovery.
        let shard = nbd_model::ShardId(0);
        overview.configured.insert(shard, vec!["n1".to_owned(), "n2".to_owned()]);
        assert_eq!(overview.missing_majority(shard), None);
        assert!(overview.advice_without_majority(shard).starts_with("nodes run, but links"));
    }

    #[test]
    fn restarts_and_dead_peers_are_no_broken_links() {
        let missed = |down_ms| misses_n2("10.0.0.2:7400", down_ms);
        assert_eq!(overview([missed(2900), up_for(60_000)]).warnings(), []);
        assert_eq!(overview([missed(60_000), up_for(4900)]).warnings(), []);
        assert_eq!(overview([missed(60_000), None]).warnings(), [], "its uptime is unknown");
        assert_eq!(overview([missed(60_000)]).warnings(), [], "the peer has left the cluster");
        let mut dead = overview([missed(60_000), up_for(60_000)]);
        dead.nodes.get_mut("n2").unwrap().answer = Err("refused".to_owned());
        assert_eq!(dead.warnings(), []);
    }
}
