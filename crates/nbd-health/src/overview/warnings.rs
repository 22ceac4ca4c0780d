//! Turns the measurements of nodes into warnings that name a cause and a remedy.
//!
//! Each cause is a pure function of an [`Overview`]. Warnings never change the status, because
//! scripts depend on it. A missing measurement, as from an earlier release, causes no warning.

pub(super) mod access;
mod balancers;
mod certificates;
pub(super) mod clocks;
pub(super) mod configuration;
mod copies;
mod disks;
mod encryption;
mod groups;
mod histories;
mod kept_certificates;
mod level;
mod links;
mod placement;
mod projects;
mod schedules;
mod versions;
mod zones;

use nbd_api::{HealthWarning, WarningKind};
use nbd_rpc::v1;

use super::Overview;

impl Overview {
    /// All warnings, the most urgent kinds first.
    pub(super) fn warnings(&self) -> Vec<HealthWarning> {
        let mut warnings = Vec::new();
        warnings.extend(histories::warnings(self));
        warnings.extend(balancers::warnings(self));
        warnings.extend(links::warnings(self));
        warnings.extend(disks::warnings(self));
        warnings.extend(placement::stuck_splits(self));
        warnings.extend(placement::warnings(self));
        warnings.extend(zones::warnings(self));
        warnings.extend(certificates::warnings(self));
        warnings.extend(kept_certificates::warnings(self));
        warnings.extend(access::warnings(self));
        warnings.extend(encryption::warnings(self));
        warnings.extend(projects::warnings(self));
        warnings.extend(schedules::warnings(self));
        warnings.extend(groups::warnings(self));
        warnings.extend(self.of_records.iter().cloned());
        warnings.extend(copies::warnings(self));
        warnings.extend(copies::incomplete(self));
        warnings.extend(configuration::stale_contacts(self));
        warnings.extend(configuration::warnings(self));
        warnings.extend(clocks::warnings(self));
        warnings.extend(versions::mixed(self));
        warnings.extend(level::pending(self));
        warnings
    }

    /// The nodes that answer, with their replies.
    pub(super) fn reports(&self) -> impl Iterator<Item = (&str, &v1::GetNodeReply)> {
        let nodes = self.nodes.iter();
        nodes.filter_map(|(name, node)| Some((name.as_str(), node.answer.as_ref().ok()?)))
    }
}

fn warning(
    kind: WarningKind,
    node: Option<&str>,
    message: String,
    advice: String,
) -> HealthWarning {
    HealthWarning { node: node.map(str::to_owned), ..HealthWarning::new(kind, message, advice) }
}

/// The first few of `names`, and the number of the others. `None` without a name.
fn some_names(names: &[&str]) -> Option<String> {
    const SHOWN_MAX: usize = 5;
    match names.len() {
        0 => None,
        1..=SHOWN_MAX => Some(names.join(", ")),
        count => Some(format!("{} and {} more", names[..SHOWN_MAX].join(", "), count - SHOWN_MAX)),
    }
}

/// Formats a time in the largest unit that leaves a useful number.
fn duration(ms: u64) -> String {
    let rounded = |unit: u64| ms.saturating_add(unit / 2) / unit;
    match ms {
        0..2_000 => format!("{ms} ms"),
        2_000..120_000 => format!("{} s", rounded(1_000)),
        120_000..7_200_000 => format!("{} min", rounded(60_000)),
        7_200_000..172_800_000 => format!("{} h", rounded(3_600_000)),
        _ => format!("{} days", rounded(86_400_000)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overview::NodeView;

    /// An overview of the nodes `n1`, `n2`, ... with half-full disks and these measurements.
    pub(super) fn overview(facts: impl IntoIterator<Item = Option<v1::NodeFacts>>) -> Overview {
        let node = |(number, facts)| {
            let (disk_bytes, writable_bytes) = (100 << 30, 50 << 30);
            let reply = v1::GetNodeReply { facts, disk_bytes, writable_bytes, ..<_>::default() };
            let grpc = format!("10.0.0.{number}:7400");
            (format!("n{number}"), NodeView { grpc, answer: Ok(reply), clock: None, denial: None })
        };
        Overview { nodes: (1..).zip(facts).map(node).collect(), ..Overview::default() }
    }

    pub(super) fn messages(overview: &Overview) -> Vec<String> {
        overview.warnings().into_iter().map(|warning| warning.message).collect()
    }

    #[test]
    fn idle_nodes_and_earlier_releases_get_no_warning() {
        assert_eq!(overview([None, Some(v1::NodeFacts::default())]).warnings(), []);
    }

    #[test]
    fn times_have_a_fitting_unit() {
        let shown = [900, 7_400, 1_199_990, 3 * 3_600_000, 365 * 86_400_000].map(duration);
        assert_eq!(shown, ["900 ms", "7 s", "20 min", "3 h", "365 days"]);
        assert!(duration(u64::MAX).ends_with(" days"));
    }
}
