//! Which nodes may take a replica, and which of them is best.

use nbd_model::cluster_map::{FILL_PERCENT_MAX, NODE_REPLICAS_MAX};
use nbd_model::{ClusterMap, NodeName};
use nbd_planted::{Fault, is_planted};

use crate::limits::FILL_GAP_EVEN;
use crate::obstacle::Blocker;
use crate::view::{Shard, Usage, View};

/// Whether the map has the node `to`, in a zone without any of a shard's `staying` nodes.
pub fn zone_allows<'a>(
    map: &ClusterMap,
    staying: impl Iterator<Item = &'a NodeName>,
    to: &NodeName,
) -> bool {
    let zone = |name: &NodeName| map.nodes.get(name).map(|node| &node.zone);
    is_free(zone(to), staying.filter_map(zone))
}

/// How close a node is to taking a replica. The closest node explains a blocked move best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fit {
    Never,
    Unavailable,
    KeptReplica,
    ReplicaLimit,
    NoSpace,
    /// The replica fits now, but only a missing copy is worth such a full disk.
    Tight,
    /// The replica fits, but the node makes room for another.
    Reserved,
    Resting,
    AfterDeletion,
    Now,
}

impl View<'_> {
    pub(crate) fn fit(&self, shard: &Shard<'_>, from: Option<usize>, to: usize) -> Fit {
        let node = &self.nodes[to];
        let has_space = |usage: Usage| {
            node.points(usage.bytes + shard.bytes) < FILL_PERCENT_MAX as f64
                || is_planted(Fault::TargetOverfilled)
        };
        let mut peak = node.peak;
        if shard.reserved.contains(&to) {
            peak = Usage { bytes: peak.bytes - shard.bytes, replicas: peak.replicas - 1 };
        }
        let must_delete = shard.holders.contains(&to) || peak.replicas >= NODE_REPLICAS_MAX;
        let is_reserved = node.reserved_for.is_some_and(|other| other != shard.id);
        if node.is_leaving || shard.homes.contains(&to) || !self.has_free_zone(shard, from, to) {
            Fit::Never
        } else if !node.is_open() {
            Fit::Unavailable
        } else if must_delete && self.has_stopped(shard, to) {
            Fit::KeptReplica
        } else if node.settled.replicas >= NODE_REPLICAS_MAX {
            Fit::ReplicaLimit
        } else if !has_space(node.settled) {
            let fits = peak.bytes + shard.bytes + node.spare_bytes <= node.capacity;
            let is_free = !node.is_resting && !must_delete && !is_reserved;
            if fits && is_free { Fit::Tight } else { Fit::NoSpace }
        } else if is_reserved {
            Fit::Reserved
        } else if node.is_resting {
            Fit::Resting
        } else if must_delete || !has_space(peak) {
            Fit::AfterDeletion
        } else {
            Fit::Now
        }
    }

    /// Whether `to` is in another zone than each node of the shard except `from`. An old map can
    /// give one machine several zones, so the machine must differ too.
    pub(crate) fn has_free_zone(&self, shard: &Shard<'_>, from: Option<usize>, to: usize) -> bool {
        let zone = |node: usize| self.nodes[node].zone_number;
        let machine = |node: usize| self.nodes[node].machine;
        is_free(zone(to), shard.staying(from).filter_map(zone))
            && is_free(Some(machine(to)), shard.staying(from).map(machine))
    }

    /// The node for a missing copy, which takes any free one. Other moves wait for the best node,
    /// which saves a later move.
    pub(crate) fn choose_urgently(
        &self,
        shard: &Shard<'_>,
        from: Option<usize>,
    ) -> Result<usize, Blocker> {
        let choose = |needed| self.choose_target(shard, from, needed, |to| self.repair_delay(to));
        match choose(Fit::Now) {
            Err(Blocker::NoSpace { .. } | Blocker::NodeBusy { .. } | Blocker::Resting { .. }) => {
                choose(Fit::Tight)
            }
            chosen => chosen,
        }
    }

    /// The best node with the `needed` fit. The lowest `delay` decides first, then the fewest
    /// failed orders, then the fill, and then the number of replicas.
    pub(crate) fn choose_target(
        &self,
        shard: &Shard<'_>,
        from: Option<usize>,
        needed: Fit,
        delay: impl Fn(usize) -> u8,
    ) -> Result<usize, Blocker> {
        let fits: Vec<_> = (0..self.nodes.len()).map(|to| self.fit(shard, from, to)).collect();
        let fits = fits.iter().copied().zip(0..);
        let suffices = |fit| fit == needed || fit > needed && needed != Fit::Tight;
        let mut targets: Vec<_> = (fits.clone().filter(|(fit, _)| suffices(*fit)))
            .map(|(_, to)| ((delay(to), self.nodes[to].backoff.failures(self.now)), to))
            .collect();
        let first = targets.iter().map(|(rank, _)| *rank).min();
        targets.retain(|(rank, _)| Some(*rank) == first);
        let targets = targets.iter().map(|(_, to)| *to);
        let fill = |to: usize| self.nodes[to].fill() + self.nodes[to].points(shard.bytes);
        let lowest = targets.clone().map(fill).fold(f64::INFINITY, f64::min);
        targets
            .filter(|to| fill(*to) <= lowest + FILL_GAP_EVEN)
            .min_by(|a, b| self.nodes[*a].density(0.5).total_cmp(&self.nodes[*b].density(0.5)))
            .ok_or_else(|| {
                self.blocker(shard, from, fits.max().unwrap_or((Fit::Never, shard.leader)))
            })
    }

    fn blocker(
        &self,
        shard: &Shard<'_>,
        from: Option<usize>,
        (fit, closest): (Fit, usize),
    ) -> Blocker {
        let (node, bytes) = (self.name(closest), shard.memory.report.bytes);
        match (fit, self.nodes[closest].zone.cloned()) {
            (Fit::Never, _) | (_, None) => {
                let zone = |node: usize| self.nodes[node].zone.cloned();
                let mut taken: Vec<_> = shard.staying(from).filter_map(zone).collect();
                taken.sort();
                taken.dedup();
                let vacant = from.and_then(zone).filter(|zone| !taken.contains(zone));
                Blocker::NoZone { vacant, taken }
            }
            (Fit::Unavailable, Some(zone)) => Blocker::Unavailable { node, zone },
            (Fit::ReplicaLimit, Some(zone)) => Blocker::ReplicaLimit { zone },
            (Fit::NoSpace | Fit::Tight, Some(zone)) => Blocker::NoSpace { bytes, zone },
            (Fit::KeptReplica, _) => Blocker::KeptReplica { node },
            (Fit::Reserved, _) => Blocker::NodeBusy { node },
            (Fit::Resting, _) => Blocker::Resting { node },
            (Fit::AfterDeletion | Fit::Now, _) => Blocker::OldReplica { node },
        }
    }
}

fn is_free<Z: PartialEq>(zone: Option<Z>, mut taken: impl Iterator<Item = Z>) -> bool {
    zone.is_some_and(|zone| taken.all(|other| other != zone) || is_planted(Fault::ZoneIgnored))
}
