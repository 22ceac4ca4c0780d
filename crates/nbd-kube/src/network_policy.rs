//! Keeps a NetworkPolicy that admits only the machines and the chart's pods to the NBD port.
//!
//! Devices connect from the network of their machine, which no pod selector matches.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tracing::info;

use crate::api::{Api, escape, namespaced};

/// The policy, and the ConfigMap that owns it. When the chart drops the ConfigMap, Kubernetes
/// deletes the policy. A policy that nobody updates would shut new machines out.
const NAME: &str = "nbd-machines";

/// With these addresses, a machine calls the pods of other machines.
const CALICO_TUNNELS: [&str; 5] = [
    "projectcalico.org/IPv4IPIPTunnelAddr",
    "projectcalico.org/IPv4VXLANTunnelAddr",
    "projectcalico.org/IPv4WireguardInterfaceAddr",
    "projectcalico.org/IPv6VXLANTunnelAddr",
    "projectcalico.org/IPv6WireguardInterfaceAddr",
];

const FLANNEL: &str = "flannel.alpha.coreos.com/backend-type";

pub(crate) fn keep(api: &Api, namespace: &str) -> anyhow::Result<()> {
    let owner: Value = api
        .get(&namespaced(namespace, &["configmaps", NAME]))?
        .with_context(|| format!("the ConfigMap {NAME} is missing: set kube.networkPolicy"))?;
    let policies =
        format!("/apis/networking.k8s.io/v1/namespaces/{}/networkpolicies", escape(namespace));
    let path = format!("{policies}/{NAME}");
    // The policy is read first, so the write fails if another instance has used a newer list.
    let old: Option<Value> = api.get(&path)?;
    let machines: Vec<Value> = api.list("/api/v1/nodes", &[])?;
    let is_complete =
        !machines.is_empty() && machines.iter().all(|it| !own_addresses(it).is_empty());
    let addresses = machines.iter().flat_map(|it| [own_addresses(it), tunnels(it)].concat());
    let mut blocks = BTreeSet::from_iter(
        addresses.map(|it| format!("{it}/{}", if it.is_ipv4() { 32 } else { 128 })),
    );
    if let Some(mut policy) = old {
        ensure!(
            items(&policy["metadata"]["ownerReferences"]).any(|it| it["name"] == NAME),
            "the NetworkPolicy {NAME} belongs to somebody else: give it another name"
        );
        if !is_complete {
            blocks.extend(admitted(&policy));
        }
        if blocks == admitted(&policy) {
            return Ok(());
        }
        policy["spec"] = spec(&blocks);
        api.replace(&path, &policy)?;
    } else {
        ensure!(is_complete, "a machine has no address yet: see `kubectl get nodes -o wide`");
        let uid = &owner["metadata"]["uid"];
        let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": NAME, "uid": uid});
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"name": NAME, "ownerReferences": [owner]},
            "spec": spec(&blocks),
        });
        api.create(&policies, &policy)?;
    }
    info!(addresses = blocks.len(), "NetworkPolicy written");
    Ok(())
}

/// HTTP stays open for probes and scrapers.
fn spec(blocks: &BTreeSet<String>) -> Value {
    let mut labels = json!({"app.kubernetes.io/part-of": "cinderblock"});
    let mut from = vec![json!({"podSelector": {"matchLabels": labels}})];
    from.extend(blocks.iter().map(|cidr| json!({"ipBlock": {"cidr": cidr}})));
    labels["app.kubernetes.io/name"] = "nbd-lb".into();
    json!({
        "podSelector": {"matchLabels": labels},
        "ingress": [{"ports": [{"port": "http"}]}, {"from": from}],
    })
}

fn admitted(policy: &Value) -> BTreeSet<String> {
    let peers = items(&policy["spec"]["ingress"]).flat_map(|rule| items(&rule["from"]));
    peers.filter_map(|peer| peer["ipBlock"]["cidr"].as_str()).map(str::to_owned).collect()
}

fn own_addresses(machine: &Value) -> Vec<IpAddr> {
    items(&machine["status"]["addresses"]).filter_map(|it| address(&it["address"])).collect()
}

fn tunnels(machine: &Value) -> Vec<IpAddr> {
    let annotations = &machine["metadata"]["annotations"];
    let mut all = Vec::from_iter(CALICO_TUNNELS.iter().filter_map(|it| address(&annotations[*it])));
    // Flannel's tunnel and bridge have the first two addresses. Other networks give them to pods.
    if annotations[FLANNEL].is_string() {
        for first in items(&machine["spec"]["podCIDRs"]).filter_map(address) {
            let second = match first {
                IpAddr::V4(first) => IpAddr::V4(first | Ipv4Addr::from_bits(1)),
                IpAddr::V6(first) => IpAddr::V6(first | Ipv6Addr::from_bits(1)),
            };
            all.extend([first, second]);
        }
    }
    all
}

/// An address, or the first one of a network.
fn address(text: &Value) -> Option<IpAddr> {
    text.as_str()?.split('/').next()?.parse().ok()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secrets::tests::Objects;

    const POLICY: &str = "networkpolicies/nbd-machines";

    fn machine(address: &str) -> Value {
        json!({"status": {"addresses": [{"address": address}, {"address": "worker"}]}})
    }

    /// The admitted networks after one round. A further page of the list fails.
    fn after(objects: &Objects, machines: &[Value], next_page: &str) -> Option<String> {
        let list = json!({"metadata": {"continue": next_page}, "items": machines});
        objects.set("/api/v1/nodes?limit=250", list);
        objects.set("configmaps/nbd-machines", json!({"metadata": {"uid": "u"}}));
        _ = keep(&objects.serve().api, "ns");
        objects.all().get(POLICY).map(|policy| Vec::from_iter(admitted(policy)).join(" "))
    }

    #[test]
    fn only_a_complete_answer_narrows_the_policy() {
        let objects = Objects::default();
        for (addresses, next_page, expected) in [
            ("10.0.0.1 unknown", "", None),
            ("10.0.0.1", "", Some("10.0.0.1/32")),
            ("", "", Some("10.0.0.1/32")),
            ("fd00::2", "more", Some("10.0.0.1/32")),
            ("fd00::2 unknown", "", Some("10.0.0.1/32 fd00::2/128")),
            ("fd00::2", "", Some("fd00::2/128")),
        ] {
            let machines = Vec::from_iter(addresses.split_whitespace().map(machine));
            assert_eq!(after(&objects, &machines, next_page).as_deref(), expected, "{addresses}");
        }
        objects.set(POLICY, json!({"metadata": {"name": NAME}}));
        assert_eq!(after(&objects, &[machine("10.0.0.1")], "").unwrap(), "", "it is a user's");
    }

    #[test]
    fn tunnels_are_admitted_but_no_pods() {
        for (annotation, value, expected) in [
            (FLANNEL, "vxlan", "10.0.0.1/32 10.244.3.0/32 10.244.3.1/32"),
            (CALICO_TUNNELS[0], "10.244.9.64", "10.0.0.1/32 10.244.9.64/32"),
        ] {
            let mut machine = machine("10.0.0.1");
            machine["spec"]["podCIDRs"] = json!(["10.244.3.0/24"]);
            machine["metadata"]["annotations"][annotation] = value.into();
            assert_eq!(after(&Objects::default(), &[machine], "").unwrap(), expected);
        }
    }
}
