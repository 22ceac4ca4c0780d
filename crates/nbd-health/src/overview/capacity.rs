//! Divides the disk of each node, and estimates when it is full.

use std::collections::BTreeMap;

use nbd_api::{Capacity, NodeCapacity};
use nbd_rpc::v1;

use super::{Overview, members};

const DAY_S: f64 = 86_400.0;

/// Samples over a shorter time would turn one import into a trend.
const TREND_S_MIN: u64 = 1800;

/// A later end says nothing.
const FORECAST_DAYS_MAX: f64 = 3650.0;

impl Overview {
    /// The capacity without its largest volumes. `samples` are those of the last day, oldest first.
    pub fn capacity(&self, samples: &[v1::Sample]) -> Capacity {
        let (mut nodes, mut missing_nodes) = (Vec::new(), Vec::new());
        for name in self.nodes_by_machine() {
            let own = samples.iter().filter(|sample| sample.node == name);
            match self.nodes[name].answer.as_ref().ok().and_then(|reply| of_node(reply, own)) {
                Some(node) => nodes.push(node),
                None => missing_nodes.push(name.to_owned()),
            }
        }
        let sum = |of: fn(&v1::GetShardReply) -> u64| {
            self.answering().fold(0_u64, |sum, (_, reply)| sum.saturating_add(of(reply)))
        };
        let (used, provisioned) = (sum(|it| it.allocated), sum(|it| it.provisioned));
        Capacity {
            used,
            usable: used.saturating_add(self.free_bytes()),
            is_trend_unknown: nodes.iter().all(|it| it.is_trend_unknown),
            provisioned,
            days_until_full: nodes
                .iter()
                .filter_map(|it| it.days_until_full)
                .min_by(f64::total_cmp),
            nodes,
            largest: Vec::new(),
            missing_shards: self.missing(),
            missing_nodes,
        }
    }

    /// The new data for which all copies have space. Writes go on without a silent node, so
    /// it counts like the fullest one that answers.
    fn free_bytes(&self) -> u64 {
        let voters = |(_, reply)| members(reply).filter(|member| member.voter).count();
        let wanted = self.shards.keys().map(|shard| self.wanted_voters(*shard));
        let copies = match self.followed_map() {
            Some(_) => wanted.min(),
            None => self.answering().map(voters).min().max(wanted.min()),
        };
        let may_get_data = |node: &str| match self.followed_map() {
            Some(_) => self.map_node(node).is_some_and(|node| !node.is_leaving),
            None => !self.shards_of(node).is_empty(),
        };
        // Cloned machines can have the same disk ID.
        let sharing = |own: &v1::GetNodeReply| {
            let others = self.reports().filter(|(node, _)| may_get_data(node));
            let is_same = |it: &v1::GetNodeReply| {
                (it.disk_id, it.machine_id) == (own.disk_id, own.machine_id)
            };
            others.filter(|(_, it)| own.disk_id != 0 && is_same(it)).count().max(1) as u64
        };
        let free_of = |reply: &v1::GetNodeReply| reply.writable_bytes / sharing(reply);
        let answers = self.reports().filter(|(name, _)| may_get_data(name));
        let least = answers.map(|(_, reply)| free_of(reply)).min().unwrap_or(0);
        let (mut nodes, mut zones) = (Vec::new(), BTreeMap::<_, u64>::new());
        for (name, node) in self.nodes.iter().filter(|(name, _)| may_get_data(name)) {
            let free = node.answer.as_ref().map_or(least, free_of);
            let zone = zones.entry(self.map_node(name).map(|it| &it.zone)).or_default();
            *zone = zone.saturating_add(free);
            nodes.push(free);
        }
        let copies = copies.unwrap_or(1).max(1);
        // With too few zones, the planner leaves the copies that share one.
        let is_zoned = self.followed_map().is_some() && zones.len() >= copies;
        replicated(if is_zoned { zones.into_values().collect() } else { nodes }, copies)
    }
}

fn of_node<'a>(
    reply: &v1::GetNodeReply,
    samples: impl Iterator<Item = &'a v1::Sample>,
) -> Option<NodeCapacity> {
    let v1::NodeSpace { volumes, snapshots, deleted, log, provisioned } = reply.space?;
    let (size, free) = (reply.disk_bytes, reply.writable_bytes);
    let known = [volumes, snapshots, deleted, log, free].into_iter().fold(0, u64::saturating_add);
    let growth = growth(&Vec::from_iter(samples));
    Some(NodeCapacity {
        node: reply.node.clone(),
        // With --capacity, the log does not count towards the size.
        size: size.max(known),
        volumes,
        snapshots,
        deleted,
        log,
        other: size.saturating_sub(known),
        free,
        provisioned,
        days_until_full: days_until_full(&growth, free),
        is_trend_unknown: !has_trend(&growth),
    })
}

/// The bytes that clients have added up to each sample. Moves, repairs and splits do not count.
fn growth(samples: &[&v1::Sample]) -> Vec<(u64, i64)> {
    let used =
        |it: &v1::Sample| it.replicas.iter().fold(0_u64, |sum, it| sum.saturating_add(it.bytes));
    let mut sum = 0_i64;
    let add = |(before, now): (&&v1::Sample, &&v1::Sample)| {
        let [old, new] = [before, now].map(|it| it.replicas.iter().map(|it| it.shard));
        if old.eq(new) && before.resync_bytes == 0 && now.resync_bytes == 0 {
            sum = sum.saturating_add(used(now).wrapping_sub(used(before)).cast_signed());
        }
        (now.start_s, sum)
    };
    samples.iter().take(1).chain(samples).zip(samples).map(add).collect()
}

/// The most bytes that fit `copies` times, with at most one copy on each node or zone.
fn replicated(mut free: Vec<u64>, copies: usize) -> u64 {
    free.sort_unstable();
    // The largest nodes hold one copy each, and the rest must hold all others.
    let bound = |largest: usize| {
        let rest =
            free[..free.len() - largest].iter().fold(0_u64, |sum, it| sum.saturating_add(*it));
        rest / (copies.min(free.len()) - largest) as u64
    };
    (0..copies.min(free.len())).map(bound).min().unwrap_or(0)
}

fn has_trend(used: &[(u64, i64)]) -> bool {
    matches!(used, [(start, _), .., (end, _)] if *end >= start.saturating_add(TREND_S_MIN))
}

/// Fits a line to the bytes `used` at each time, by least squares.
#[expect(clippy::cast_precision_loss, reason = "an estimate needs few digits")]
fn days_until_full(used: &[(u64, i64)], free: u64) -> Option<f64> {
    let (start, _) = *used.first().filter(|_| has_trend(used))?;
    let points = || used.iter().map(|(time, bytes)| ((time - start) as f64 / DAY_S, *bytes as f64));
    let mean = |of: fn((f64, f64)) -> f64| points().map(of).sum::<f64>() / used.len() as f64;
    let (day, bytes) = (mean(|it| it.0), mean(|it| it.1));
    let covariance: f64 = points().map(|it| (it.0 - day) * (it.1 - bytes)).sum();
    let variance: f64 = points().map(|it| (it.0 - day).powi(2)).sum();
    let growth = covariance / variance;
    Some(free as f64 / growth).filter(|days| growth > 0.0 && *days <= FORECAST_DAYS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_copy_needs_a_node_of_its_own() {
        assert_eq!(replicated(vec![10, 50, 90], 3), 10);
        assert_eq!(replicated(vec![30; 6], 3), 60);
        assert_eq!(replicated(vec![1000, 10, 10, 10, 10], 3), 20);
        assert_eq!((replicated(vec![7, 9], 3), replicated(Vec::new(), 3)), (7, 0));
    }

    #[test]
    fn a_repair_is_no_growth() {
        let sample = |(bytes, resync_bytes)| v1::Sample {
            replicas: vec![v1::ShardBytes { bytes, ..Default::default() }],
            resync_bytes,
            ..Default::default()
        };
        let samples = [(5, 0), (7, 0), (900, 893), (950, 0), (949, 0)].map(sample);
        let sums = growth(&Vec::from_iter(&samples)).into_iter().map(|(_, sum)| sum);
        assert_eq!(Vec::from_iter(sums), [0, 2, 2, 2, 1]);
    }

    #[test]
    fn only_growth_over_some_time_gives_a_forecast() {
        let line = |steps: u32, bytes: fn(i64) -> i64| {
            Vec::from_iter(
                (0..=steps).map(|step| (1_800_000_000 + 300 * u64::from(step), bytes(step.into()))),
            )
        };
        let days = days_until_full(&line(288, |step| 1000 * step), 2_880_000).unwrap();
        assert!((days - 10.0).abs() < 1e-6, "{days}");
        assert_eq!(days_until_full(&line(5, |step| 1000 * step), 1), None);
        assert_eq!(days_until_full(&line(288, |_| 1 << 40), 1 << 30), None);
        assert_eq!(days_until_full(&line(288, |step| 1000 - step), 1), None);
    }
}
