//! What the cluster's health means for the volumes, and the remedies.
//!
//! Status, causes, advice and warnings are those of [`ClusterHealth`], which `nbdctl health` prints
//! too.

use std::collections::BTreeSet;

use nbd_api::{Cluster, ClusterHealth, HealthStatus, Shard, ShardHealth};

use crate::format::{HasStatus as _, Number as _, Text as _, listed, shards};
use crate::pages::StartPage;
use crate::{link, repair};

/// The start page lists at most this many remedies. One failed rack can cause hundreds.
const REMEDIES_MAX: usize = 8;

#[derive(Debug)]
pub(crate) struct Verdict {
    /// The CSS class for the severity.
    pub(crate) class: &'static str,
    pub(crate) sentence: String,
    /// What the cluster does next by itself.
    pub(crate) outlook: Option<String>,
    /// The row of the manual about the outage, if there is an outage.
    pub(crate) manual: Option<String>,
    /// Each with its own row of the manual, if it has one.
    pub(crate) remedies: Vec<(String, Option<String>)>,
}

impl Verdict {
    pub(crate) fn of(page: &StartPage) -> Self {
        let StartPage { cluster, health, plan, .. } = page;
        let warning = cluster.id_conflict.as_ref();
        let warning = warning.or_else(|| Some(&health.warnings.first()?.message));
        let worst: Vec<_> = health.shards.iter().filter(|it| it.status == health.status).collect();
        let lacks_copies = |shard: &&Shard| shard.copies.is_some_and(|it| it.working < it.wanted);
        let lacking = Vec::from_iter(page.shards.iter().filter(lacks_copies));
        let sentence = match (health.status, warning) {
            (HealthStatus::Ok, None) => "all is well".to_owned(),
            (HealthStatus::Ok, Some(warning)) => format!("all shards are healthy, but {warning}"),
            (HealthStatus::Degraded, _) => degraded(page, &worst, &lacking),
            (HealthStatus::Down, Some(warning)) if health.removal().is_some() => warning.clone(),
            (HealthStatus::Down, _) if cluster.nodes_up == 0 => {
                "no node answers, so all volumes may be waiting".to_owned()
            }
            (HealthStatus::Down, _) => down(page, &worst),
        };
        let floor = if warning.is_some() { HealthStatus::Degraded } else { HealthStatus::Ok };
        let plan = plan.as_ref().filter(|_| health.status == HealthStatus::Degraded);
        let outage = worst.first().and_then(|shard| shard.problem_kind());
        let outage = outage.filter(|_| health.removal().is_none());
        Self {
            class: health.status.max(floor).status().class,
            sentence: sentence.sentence(),
            outlook: plan.and_then(|plan| repair::outlook(health, plan)),
            manual: outage.map(|kind| link::remedy(kind.into())),
            remedies: remedies(cluster, health),
        }
    }
}

fn remedies(cluster: &Cluster, health: &ClusterHealth) -> Vec<(String, Option<String>)> {
    let mut all = Vec::from_iter(health.advice().into_iter().map(|text| (text, None)));
    let mut add = |text: String, row: &str| all.push((text, Some(link::remedy(row))));
    if let Some(conflict) = &cluster.id_conflict {
        add(conflict.clone(), "CinderblockClusterIdConflict");
    }
    for warning in &health.warnings {
        add(format!("{}: {}", warning.message, warning.advice), &warning.kind);
    }
    all.extend(cluster.id_advice.clone().map(|text| (text, None)));
    if all.len() > REMEDIES_MAX {
        let more = all.drain(REMEDIES_MAX - 1..).count();
        all.push((format!("`nbdctl health` lists {more} more"), None));
    }
    all
}

fn degraded(page: &StartPage, affected: &[&ShardHealth], lacking: &[&Shard]) -> String {
    let cause = down_nodes(page, affected);
    if let Some(effect) = remaining_copies(page, lacking) {
        return format!("{}. {effect}", cause.as_deref().unwrap_or("copies are missing"));
    }
    let state = match affected.len() {
        1 => "is degraded but serves I/O",
        _ => "are degraded but serve I/O",
    };
    let cause = cause.or_else(|| affected.first()?.reason.clone());
    let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
    format!("{} {state}{cause}", subject(affected))
}

/// `All 4 volumes work, with 2 of 3 copies`. `None` if no volume lacks a copy, or if a full disk
/// refuses writes.
fn remaining_copies(page: &StartPage, lacking: &[&Shard]) -> Option<String> {
    if page.shards.iter().any(|shard| shard.writable == Some(0)) {
        return None;
    }

    let fewest =
        lacking.iter().filter(|shard| shard.volumes > 0).filter_map(|it| it.copies).min()?;
    let count: u64 =
        lacking.iter().filter(|it| it.copies == Some(fewest)).map(|it| it.volumes).sum();
    let volumes = match page.cluster.volumes {
        1 => "The volume works,".to_owned(),
        all if all == count => format!("All {} volumes work,", all.grouped()),
        all => format!("All {} volumes work, {} of them", all.grouped(), count.grouped()),
    };
    Some(format!("{volumes} with {} of {} copies", fewest.working, fewest.wanted))
}

fn down(page: &StartPage, affected: &[&ShardHealth]) -> String {
    let (waiting, others) = match page.cluster.volumes {
        _ if affected.len() == page.health.shards.len() => ("All volumes".to_owned(), 0),
        others => (format!("The volumes of {}", subject(affected)), others),
    };
    let others = match others {
        0 => String::new(),
        1 => ". 1 other volume works".to_owned(),
        _ => format!(". {} other volumes work", others.grouped()),
    };
    match down_nodes(page, affected) {
        Some(cause) => format!("{cause}. {waiting} wait for a majority of their copies{others}"),
        None => format!("{waiting} wait, because no leader answers{others}"),
    }
}

fn subject(affected: &[&ShardHealth]) -> String {
    shards(&affected.iter().map(|shard| shard.shard).collect::<Vec<_>>())
}

/// `nodes a and b have been down for 2 min`, if any node is down.
fn down_nodes(page: &StartPage, affected: &[&ShardHealth]) -> Option<String> {
    let names: BTreeSet<&String> = affected.iter().flat_map(|shard| &shard.down_nodes).collect();
    let (noun, does, has) = match names.len() {
        0 => return None,
        1 => ("node", "does", "has"),
        _ => ("nodes", "do", "have"),
    };
    let seconds_down = |name: &&String| {
        let since = page.nodes.iter().find(|node| node.node == **name)?.down_since?;
        u64::try_from(page.frame.now.duration_since(since).as_secs()).ok()
    };
    // A screen reader announces each change of the sentence, so it must not count seconds.
    let state = match names.iter().map(seconds_down).min().flatten() {
        Some(seconds @ 120..) => format!("{has} been down for {}", seconds.seconds()),
        _ => format!("{does} not answer"),
    };
    Some(format!("{noun} {} {state}", listed(&Vec::from_iter(names))))
}
