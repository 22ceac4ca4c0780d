//! Derives the list of load balancers from what the nodes remember of their reports.
//!
//! No configuration lists load balancers. A silent one therefore counts as missing until it
//! returns, or until one with a new name or address appears, as the successor of a pod does.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nbd_api::{Balancer, BalancerState};
use nbd_model::NodeName;
use nbd_rpc::limits::BALANCER_REPORT_LIFETIME;
use nbd_rpc::v1::KnownBalancer;

use super::Overview;
use crate::limits::BALANCER_SILENT_MS_MAX;

impl Overview {
    /// The load balancers that run or are missing, by name.
    pub fn balancers(&self) -> Vec<Balancer> {
        let known = self.reports().flat_map(|(_, reply)| &reply.known_balancers);
        list(known.filter(|it| is_up(it) || !self.has_left(&it.name)).cloned().collect())
    }

    /// `init` and `join` name a load balancer after its machine, which leaves with its last node.
    pub(super) fn has_left(&self, name: &str) -> bool {
        let map = self.map.as_deref().filter(|map| map.access.is_some());
        map.is_some_and(|map| name.parse::<NodeName>().is_ok_and(|node| map.is_removed(&node)))
            && self.machines.nodes_of(name).is_empty()
    }

    /// The processes that accept clients.
    pub(super) fn running_balancers(&self) -> Vec<KnownBalancer> {
        let reported = self.reports().flat_map(|(_, reply)| reply.known_balancers.clone());
        merge(reported.collect()).into_iter().filter(is_up).collect()
    }

    pub(super) fn balancers_with_stale_contacts(&self) -> BTreeSet<&str> {
        let known = self.reports().flat_map(|(_, reply)| &reply.known_balancers);
        known.filter(|it| it.has_stale_contacts && is_up(it)).map(|it| it.name.as_str()).collect()
    }
}

fn list(reported: Vec<KnownBalancer>) -> Vec<Balancer> {
    let mut known = merge(reported);
    // An earlier release sends no address and announces no stop, so its silence means nothing.
    known.retain(|it| is_up(it) || !it.address.is_empty());
    known.sort_by_key(|it| it.silent_ms);
    let mut listed = Vec::from_iter(known.iter().filter(|it| is_up(it)).chain(missing(&known)));
    if listed.is_empty() {
        listed.extend(known.first());
    }
    listed.sort_by_key(|it| (&it.name, &it.address));
    let view = |it: &KnownBalancer| Balancer {
        name: it.name.clone(),
        address: [&it.machine_address, &it.address].into_iter().find(|it| !it.is_empty()).cloned(),
        state: state(it),
        silent_seconds: it.silent_ms / 1000,
        version: Some(it.version.clone()).filter(|version| !version.is_empty()),
    };
    listed.into_iter().map(view).collect()
}

/// Keeps one entry for each name and address: a running process, or else the last one.
fn merge(reported: Vec<KnownBalancer>) -> Vec<KnownBalancer> {
    let mut processes = BTreeMap::new();
    for report in reported {
        let process = processes.entry(report.instance).or_insert_with(|| report.clone());
        // A node of an earlier release drops the fields that it does not know.
        if process.version.is_empty() {
            (process.version, process.machine_address) = (report.version, report.machine_address);
        }
        if report.silent_ms < process.silent_ms {
            process.links = report.links;
        }
        process.is_stopping |= report.is_stopping;
        process.silent_ms = process.silent_ms.min(report.silent_ms);
        process.known_ms = process.known_ms.max(report.known_ms);
    }
    let mut all = Vec::from_iter(processes.into_values());
    all.sort_by_cached_key(|it| (it.name.clone(), it.address.clone(), !is_up(it), it.silent_ms));
    all.dedup_by(|next, kept| next.name == kept.name && next.address == kept.address);
    all
}

/// The silent load balancers without a successor. `known` begins with the latest report.
fn missing(known: &[KnownBalancer]) -> Vec<&KnownBalancer> {
    let mut arrivals = Vec::from_iter(known.iter().map(|it| it.known_ms));
    arrivals.sort_unstable_by_key(|known_ms| Reverse(*known_ms));
    let silent = known.iter().filter(|it| state(it) == BalancerState::Silent);
    let recent = silent.filter(|it| it.silent_ms < BALANCER_SILENT_MS_MAX);
    recent.filter(|it| arrivals.pop_if(|known_ms| is_successor(*known_ms, it)).is_none()).collect()
}

/// Load balancers that start together are peers, even if one of them fails at once.
fn is_successor(known_ms: u64, silent: &KnownBalancer) -> bool {
    let later_by = Duration::from_millis(silent.known_ms.saturating_sub(known_ms));
    known_ms < silent.silent_ms && later_by >= BALANCER_REPORT_LIFETIME
}

fn state(balancer: &KnownBalancer) -> BalancerState {
    if balancer.is_stopping {
        BalancerState::Stopped
    } else if Duration::from_millis(balancer.silent_ms) < BALANCER_REPORT_LIFETIME {
        BalancerState::Up
    } else {
        BalancerState::Silent
    }
}

fn is_up(balancer: &KnownBalancer) -> bool {
    state(balancer) == BalancerState::Up
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A process whose first and last report are so many seconds old.
    fn seen(name: &str, instance: u64, first: u64, last: u64) -> KnownBalancer {
        let (name, address) = (name.to_owned(), "0.0.0.0:10809".to_owned());
        let (known_ms, silent_ms) = (first * 1000, last * 1000);
        KnownBalancer { name, instance, address, silent_ms, known_ms, ..KnownBalancer::default() }
    }

    #[test]
    fn only_a_load_balancer_that_nothing_has_replaced_is_missing() {
        let stopped = |it| KnownBalancer { is_stopping: true, ..it };
        let older = |it| KnownBalancer { address: String::new(), ..it };
        let (a, b, day) = (|last| seen("a", 1, 90, last), |last| seen("b", 2, 90, last), 86_400);
        for (case, reported, expected) in [
            ("a crash", vec![a(9), b(0)], "a Silent, b Up"),
            ("one node hears it", vec![a(9), a(0)], "a Up"),
            ("a stop that one node missed", vec![a(9), stopped(a(9)), b(0)], "b Up"),
            ("the last stop", vec![stopped(a(9)), stopped(b(1))], "b Stopped"),
            ("a takeover", vec![stopped(a(0)), seen("a", 3, 90, 1)], "a Up"),
            ("a new pod", vec![a(9), b(8), seen("c", 3, 7, 0)], "a Silent, c Up"),
            ("a common start", vec![a(90), seen("b", 2, 89, 0)], "a Silent, b Up"),
            ("a restarted node", vec![a(9), b(0), seen("b", 2, 3, 0)], "a Silent, b Up"),
            ("an earlier release", vec![older(a(9)), older(b(0))], "b Up"),
            ("a removed machine", vec![seen("a", 1, day, day), seen("b", 2, day, 0)], "b Up"),
            ("none for a day", vec![seen("a", 1, day, day)], "a Silent"),
            ("none ever", vec![], ""),
        ] {
            let listed = list(reported).into_iter().map(|it| format!("{} {:?}", it.name, it.state));
            assert_eq!(Vec::from_iter(listed).join(", "), expected, "{case}");
        }
    }
}
