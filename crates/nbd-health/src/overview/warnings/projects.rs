//! Ports at which anybody can bypass projects and their access rules.

use std::collections::BTreeSet;

use nbd_api::{HealthWarning, WarningKind};
use nbd_rpc::v1;

use super::warning;
use crate::overview::Overview;

const KIND: WarningKind = WarningKind::RulesBypassed;

const REQUIRE: &str = "require";

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    // A slash in a name proves nothing: clusters without any restriction have such names too.
    if !overview.has_project_tokens && !overview.answering().any(|(_, it)| it.uses_projects) {
        return Vec::new();
    }
    let guards_clients = |tls: &v1::TlsStatus| tls.clients_policy == REQUIRE;
    let mut open = BTreeSet::new();
    for (name, node) in overview.reports() {
        if !node.tls.as_ref().is_some_and(|it| guards_clients(it) && it.nodes_policy == REQUIRE) {
            open.insert(name.to_owned());
        }
        let plain = node.balancers.iter().filter(|it| !it.tls.as_ref().is_some_and(guards_clients));
        open.extend(plain.map(|it| format!("the load balancer {}", it.name)));
    }
    let mut warnings = Vec::new();
    if !open.is_empty() {
        let open = Vec::from_iter(open).join(", ");
        let message = format!("plain connections reach the volumes of all projects at {open}");
        let advice = "give each process a TLS directory, and set clients and nodes to \"require\" \
                      in its policy.toml; `nbdctl tls status` shows who would be refused";
        warnings.push(warning(KIND, None, message, advice.to_owned()));
    }
    let needs_admin = overview.own_tls.as_ref().is_some_and(|tls| tls.http_policy == REQUIRE);
    if overview.lacks_token_file && !needs_admin {
        let message = "the control API has no token file, so anybody can manage all projects";
        let advice = "run `nbdctl token create`, and start nbd-control with --token-file";
        warnings.push(warning(KIND, None, message.to_owned(), advice.to_owned()));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use nbd_model::ShardId;

    use super::super::tests::overview;
    use super::*;

    #[test]
    fn open_ports_are_named_once_projects_are_in_use() {
        let policy = |clients: &str, nodes: &str| {
            let (clients_policy, nodes_policy) = (clients.to_owned(), nodes.to_owned());
            Some(v1::TlsStatus { clients_policy, nodes_policy, ..<_>::default() })
        };
        let policies = [policy(REQUIRE, REQUIRE), policy("allow", REQUIRE), policy(REQUIRE, "off")];
        let mut overview = Overview { lacks_token_file: true, ..overview([None, None, None]) };
        for (node, tls) in overview.nodes.values_mut().zip(policies) {
            let reply = node.answer.as_mut().unwrap();
            reply.tls = tls;
            reply.balancers = vec![v1::BalancerTls { name: "lb".to_owned(), ..<_>::default() }];
        }
        assert_eq!(warnings(&overview), []);
        let shard = v1::GetShardReply { uses_projects: true, ..<_>::default() };
        overview.shards.insert(ShardId(0), Ok(shard));
        let [ports, api] = warnings(&overview).try_into().unwrap();
        assert!(ports.message.ends_with(" at n2, n3, the load balancer lb"), "{ports:?}");
        assert!(api.message.contains("no token file"), "{api:?}");
        overview.own_tls = Some(v1::TlsStatus { http_policy: REQUIRE.into(), ..<_>::default() });
        assert_eq!(warnings(&overview), [ports]);
    }
}
