//! Zones that do not say what fails together, so that the planner can put a majority at one risk.

use std::collections::BTreeMap;

use nbd_api::{HealthWarning, WarningKind};
use nbd_model::ClusterMap;
use nbd_model::cluster_map::{default_zone, is_loopback};

use super::{Overview, warning};

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let Some(map) = overview.followed_map() else { return Vec::new() };
    let findings = [
        (WarningKind::ZonesShareMachine, shared_machine(overview)),
        (WarningKind::ZonesAlike, alike(map)),
        (WarningKind::ZoneMissing, missing(map)),
    ];
    let describe = |(kind, finding): (_, Option<Finding>)| {
        let (node, message) = finding?;
        let advice = format!("correct it with `nbdctl node set {node} --zone ZONE`");
        Some(warning(kind, Some(&node), message, advice))
    };
    findings.into_iter().filter_map(describe).collect()
}

/// The first node with a mistake, and its description.
type Finding = (String, String);

fn shared_machine(overview: &Overview) -> Option<Finding> {
    let mut machines = BTreeMap::new();
    overview.reports().filter(|(_, reply)| reply.machine_id != 0).find_map(|(name, reply)| {
        let node = overview.map_node(name).filter(|it| !is_loopback(&it.addresses.grpc))?;
        let (other, zone) = *machines.entry(reply.machine_id).or_insert((name, &node.zone));
        let message = format!("{name} and {other} run on one machine, but have different zones");
        (*zone != node.zone).then(|| (name.to_owned(), message))
    })
}

fn alike(map: &ClusterMap) -> Option<Finding> {
    let mut spellings = BTreeMap::new();
    map.nodes.iter().find_map(|(name, node)| {
        let zone = node.zone.as_str();
        let other = *spellings.entry(zone.to_lowercase()).or_insert(zone);
        (other != zone).then(|| (name.to_string(), format!("{other} and {zone} are two zones")))
    })
}

fn missing(map: &ClusterMap) -> Option<Finding> {
    let nodes = map.nodes.iter().filter(|(_, node)| !is_loopback(&node.addresses.grpc));
    let defaults = nodes.clone().filter(|(name, node)| {
        node.flags.zone.is_none() && node.zone == default_zone(name, &node.addresses.grpc)
    });
    let defaults: BTreeMap<_, _> = defaults.map(|(name, node)| (&node.zone, name)).collect();
    let (_, chosen) = nodes.clone().find(|(_, node)| !defaults.contains_key(&node.zone))?;
    let (name, zone) = (defaults.values().next()?, &chosen.zone);
    Some((name.to_string(), format!("{name} has no chosen zone, so it counts as outside {zone}")))
}
