//! An upgrade that has reached only some processes.

use std::collections::{BTreeMap, BTreeSet};

use nbd_api::{BalancerState, HealthWarning, WarningKind};

use super::{Overview, warning};

pub(super) fn mixed(overview: &Overview) -> Option<HealthWarning> {
    let nodes = overview.reports().map(|(name, reply)| (reply.version.clone(), name.to_owned()));
    let running = overview.balancers().into_iter().filter(|it| it.state == BalancerState::Up);
    let balancers =
        running.filter_map(|it| Some((it.version?, format!("the load balancer {}", it.name))));
    let mut processes = BTreeMap::<String, Vec<String>>::new();
    for (version, name) in nodes.chain(balancers) {
        processes.entry(version).or_default().push(name);
    }
    // Some builds know no commit, so numbers and commits are compared separately.
    let differs = |part| {
        BTreeSet::from_iter(processes.keys().filter_map(|it| it.split('+').nth(part))).len() > 1
    };
    (differs(0) || differs(1)).then(|| {
        let groups = processes.iter().map(|(version, names)| match names.len() - 1 {
            0 => format!("{} runs {version}", names[0]),
            more => format!("{} and {more} more run {version}", names[0]),
        });
        let message = format!("an upgrade is unfinished: {}", Vec::from_iter(groups).join("; "));
        let advice = "install one release everywhere, and restart the processes one at a time";
        warning(WarningKind::VersionsDiffer, None, message, advice.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::{messages, overview};

    fn warnings(versions: [&str; 3]) -> Vec<String> {
        let mut overview = overview([None, None, None]);
        for (node, version) in overview.nodes.values_mut().zip(versions) {
            node.answer.as_mut().unwrap().version = version.to_owned();
        }
        messages(&overview)
    }

    #[test]
    fn other_numbers_and_commits_count_but_a_missing_commit_does_not() {
        let expected = "an upgrade is unfinished: n2 and 1 more run 0.1.0; n1 runs 0.2.0+a";
        assert_eq!(warnings(["0.2.0+a", "0.1.0", "0.1.0"]), [expected]);
        assert_eq!(warnings(["0.2.0+a", "0.2.0", "0.2.0+b"]).len(), 1);
        assert_eq!(warnings(["0.2.0+a", "0.2.0", "0.2.0+a"]).len(), 0);
    }
}
