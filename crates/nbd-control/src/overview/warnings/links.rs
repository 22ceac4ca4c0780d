//! Finds broken links between two running nodes.

use nbd_api::HealthWarning;
use nbd_rpc::v1;

use super::{Overview, warning};
use crate::limits::{LINK_DOWN_MS_MIN, PEER_UPTIME_MS_MIN};

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let mut warnings = Vec::new();
    for (node, reply) in overview.reports() {
        let links = reply.facts.iter().flat_map(|facts| &facts.broken_links);
        warnings.extend(links.filter_map(|link| judge(overview, node, link)));
    }
    warnings.sort_by(|a, b| (&a.node, &a.peer).cmp(&(&b.node, &b.peer)));
    warnings
}

/// A peer that is down or has just started explains a missing connection, so the link is not named.
fn judge(overview: &Overview, node: &str, link: &v1::BrokenLink) -> Option<HealthWarning> {
    let v1::BrokenLink { peer, address, down_ms, reason } = link;
    let target = overview.nodes.get(peer)?;
    let uptime_ms = target.answer.as_ref().ok()?.facts.as_ref()?.uptime_ms;
    if *down_ms < LINK_DOWN_MS_MIN || uptime_ms < PEER_UPTIME_MS_MIN {
        return None;
    }
    let network = "check the network and the firewalls between the two machines";
    let advice = if *address == target.grpc || overview.followed_map().is_some() {
        network.to_owned()
    } else {
        format!(
            "the control API reaches {peer} at {}: correct the address in the cluster file of \
             {node}, or {network}",
            target.grpc
        )
    };
    let message = format!("{node} cannot reach {peer} at {address}: {reason}");
    let warning = warning("link_down", Some(node), message, advice);
    Some(HealthWarning { peer: Some(peer.clone()), ..warning })
}

#[cfg(test)]
mod tests {
    use super::super::tests::{messages, overview};
    use super::*;

    fn misses_n2(address: &str, down_ms: u64) -> Option<v1::NodeFacts> {
        let (peer, address, reason) = ("n2".into(), address.into(), "refused".into());
        let broken_links = vec![v1::BrokenLink { peer, address, down_ms, reason }];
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
