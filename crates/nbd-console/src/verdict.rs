//! The sentence about the cluster's health, and the remedies.
//!
//! This module judges nothing. Status, causes, advice and warnings are those of [`ClusterHealth`],
//! which `nbdctl health` prints too.

use std::collections::BTreeSet;

use nbd_api::{Cluster, ClusterHealth, HealthStatus, ShardHealth};

use crate::format::{HasStatus as _, Text as _, listed, shards};

/// The start page lists at most this many remedies. One failed rack can cause hundreds.
const REMEDIES_MAX: usize = 8;

#[derive(Debug)]
pub(crate) struct Verdict {
    /// The CSS class for the severity.
    pub(crate) class: &'static str,
    pub(crate) sentence: String,
    pub(crate) remedies: Vec<String>,
}

impl Verdict {
    pub(crate) fn of(cluster: &Cluster, health: &ClusterHealth) -> Self {
        let warnings = health.warnings.iter().map(|it| format!("{}: {}", it.message, it.advice));
        let mut remedies = health.advice();
        remedies.extend(cluster.id_conflict.clone().into_iter().chain(warnings));
        remedies.extend(cluster.id_advice.clone());
        if remedies.len() > REMEDIES_MAX {
            let more = remedies.drain(REMEDIES_MAX - 1..).count();
            remedies.push(format!("`nbdctl health` lists {more} more"));
        }
        let warning = cluster.id_conflict.as_ref();
        let warning = warning.or_else(|| Some(&health.warnings.first()?.message));
        let worst: Vec<_> = health.shards.iter().filter(|it| it.status == health.status).collect();
        let sentence = match (health.status, warning) {
            (HealthStatus::Ok, None) => "all is well".to_owned(),
            (HealthStatus::Ok, Some(warning)) => format!("all shards are healthy, but {warning}"),
            (HealthStatus::Degraded, _) => degraded(&worst),
            (HealthStatus::Down, _) if cluster.nodes_up == 0 => {
                "no node answers, so all volumes may be waiting".to_owned()
            }
            (HealthStatus::Down, _) => down(&worst),
        };
        let floor = if warning.is_some() { HealthStatus::Degraded } else { HealthStatus::Ok };
        let class = health.status.max(floor).status().class;
        Self { class, sentence: sentence.sentence(), remedies }
    }
}

fn degraded(affected: &[&ShardHealth]) -> String {
    let state = match affected.len() {
        1 => "is degraded but serves I/O",
        _ => "are degraded but serve I/O",
    };
    let cause = down_nodes(affected).or_else(|| affected.first()?.reason.clone());
    let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
    format!("{} {state}{cause}", subject(affected))
}

fn down(affected: &[&ShardHealth]) -> String {
    let (has, its) = if affected.len() == 1 { ("has", "its") } else { ("have", "their") };
    let subject = subject(affected);
    match down_nodes(affected) {
        Some(cause) => format!("{subject} {has} no majority, so {its} volumes wait: {cause}"),
        None => format!("{subject} {has} no leader that answers, so {its} volumes wait"),
    }
}

fn subject(affected: &[&ShardHealth]) -> String {
    shards(&affected.iter().map(|shard| shard.shard).collect::<Vec<_>>())
}

/// `nbd-2-1 and nbd-2-2 do not answer`, if any node is down.
fn down_nodes(affected: &[&ShardHealth]) -> Option<String> {
    let nodes: BTreeSet<&String> = affected.iter().flat_map(|shard| &shard.down_nodes).collect();
    let verb = match nodes.len() {
        0 => return None,
        1 => "does",
        _ => "do",
    };
    Some(format!("{} {verb} not answer", listed(&Vec::from_iter(nodes))))
}
