//! Failed reloads of `cluster.toml` and the token file, and configurations that differ.

use std::collections::BTreeMap;

use nbd_api::{HealthWarning, WarningKind};

use super::warning;
use crate::cluster::Cluster;
use crate::overview::Overview;

const CONTROL_API: &str = "the control API";

/// The state of the control API's own configuration.
#[derive(Debug, Default)]
pub(crate) struct OwnConfiguration {
    digest: u32,
    /// Empty if the last reload did not fail.
    reload_error: String,
    has_stale_contacts: bool,
}

impl OwnConfiguration {
    pub(crate) fn of(cluster: &Cluster) -> Self {
        let reload_error = cluster.reload_error().unwrap_or_default();
        let has_stale_contacts = cluster.start_contacts().are_stale();
        Self { digest: cluster.config().digest(), reload_error, has_stale_contacts }
    }
}

/// The processes that run only as long as nobody restarts them.
pub(super) fn stale_contacts(overview: &Overview) -> impl Iterator<Item = HealthWarning> {
    let balancers = overview.balancers_with_stale_contacts().into_iter();
    let own = overview.own_configuration.has_stale_contacts.then(|| CONTROL_API.to_owned());
    balancers.map(|name| format!("the load balancer {name}")).chain(own).map(|who| {
        let message = format!("{who} would not find the cluster after a restart");
        let advice = "name a node that stays in its file or in --join, and give it --state-dir";
        warning(WarningKind::StaleContacts, None, message, advice.to_owned())
    })
}

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let own = &overview.own_configuration;
    let nodes = overview.reports();
    let nodes = nodes.map(|(name, reply)| (Some(name), reply.config_digest, &reply.reload_error));
    let (mut warnings, mut groups) = (Vec::new(), BTreeMap::<u32, Vec<&str>>::new());
    for (node, digest, error) in nodes.chain([(None, own.digest, &own.reload_error)]) {
        let who = node.unwrap_or(CONTROL_API);
        if !error.is_empty() {
            let message = format!("{who} cannot reload its configuration: {error}");
            let advice =
                "the old configuration stays in effect until a reload or a restart succeeds";
            warnings.push(warning(WarningKind::ReloadFailed, node, message, advice.to_owned()));
        }
        // Earlier releases report no digest.
        if digest != 0 {
            groups.entry(digest).or_default().push(who);
        }
    }
    if let Some(error) = &overview.token_file_error {
        let message = format!("{CONTROL_API} cannot use all of its token file: {error}");
        let advice = "correct the file; until then, only the tokens of its valid lines work";
        warnings.push(warning(WarningKind::TokenFileInvalid, None, message, advice.to_owned()));
    }
    if groups.len() > 1 {
        let group =
            |(digest, who): (&u32, &Vec<&str>)| format!("{digest:08x} on {}", who.join(", "));
        let groups: Vec<_> = groups.iter().map(group).collect();
        let message = format!("the cluster configurations differ: {}", groups.join("; "));
        let advice = "copy the same cluster.toml to each machine, and reload its services";
        warnings.push(warning(WarningKind::ConfigDiffers, None, message, advice.to_owned()));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::super::tests::{messages, overview};
    use super::*;

    /// The messages for nodes with these digests and errors. The control API has the digest 1.
    fn found(nodes: &[(u32, &str)], own_error: &str) -> Vec<String> {
        let mut overview = overview(nodes.iter().map(|_| None));
        overview.own_configuration =
            OwnConfiguration { digest: 1, reload_error: own_error.into(), ..Default::default() };
        for (node, (digest, error)) in overview.nodes.values_mut().zip(nodes) {
            let reply = node.answer.as_mut().unwrap();
            (reply.config_digest, reply.reload_error) = (*digest, (*error).to_owned());
        }
        messages(&overview)
    }

    #[test]
    fn different_digests_are_listed_with_their_processes() {
        assert_eq!(found(&[(1, ""), (0, "")], ""), [""; 0]);
        assert_eq!(
            found(&[(0xab, ""), (1, ""), (0, "")], ""),
            ["the cluster configurations differ: 00000001 on n2, the control API; 000000ab on n1"]
        );
    }

    #[test]
    fn each_failed_reload_is_named_with_its_reason() {
        assert_eq!(
            found(&[(1, ""), (1, "bad line")], "no file"),
            [
                "n2 cannot reload its configuration: bad line",
                "the control API cannot reload its configuration: no file"
            ]
        );
    }
}
