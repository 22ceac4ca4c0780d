//! Load balancers that have fallen silent or lack a certificate, and the loss of the last one.

use nbd_api::command::Command;
use nbd_api::{Balancer, BalancerState, HealthWarning, WarningKind};

use super::{Overview, duration, warning};
use crate::overview::addresses::Listener;

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let balancers = overview.balancers();
    let silent = balancers.iter().filter(|it| it.state == BalancerState::Silent).map(silent);
    none_left(&balancers).into_iter().chain(silent).chain(uncertified(overview)).collect()
}

/// A certificate with only a shared name is no mistake, because clients then use that name.
fn uncertified(overview: &Overview) -> Vec<HealthWarning> {
    let all = Vec::from_iter(overview.listeners());
    let check = |listener: &Listener<'_>| {
        let tls = listener.tls.filter(|tls| tls.clients_policy != "off")?;
        let host = listener.host().filter(|host| listener.lacks(host))?;
        let has_other = all.iter().filter_map(Listener::host).any(|other| !listener.lacks(other));
        let has_wildcard = tls.hosts.iter().any(|it| it.starts_with('*'));
        if !has_other && (has_wildcard || listener.certified_host().is_some()) {
            return None;
        }
        let name = &listener.name;
        let message =
            format!("the certificate of the load balancer {name} lacks its address {host}");
        let is_enrolled = overview.is_enrolled(name);
        let holder = if is_enrolled { format!("lb.{name}") } else { nbd_ca::BALANCER.to_owned() };
        let renew = Command::new("ca renew", &[holder.as_str()]).option("--host", host).line(None);
        let advice = if is_enrolled {
            format!("run `{renew}` on {name}")
        } else {
            format!("run `{renew}`, and copy the directory to that machine")
        };
        Some(warning(WarningKind::CertificateLacksAddress, None, message, advice))
    };
    all.iter().filter_map(check).collect()
}

fn none_left(balancers: &[Balancer]) -> Option<HealthWarning> {
    let last = balancers.iter().min_by_key(|it| it.silent_seconds)?;
    balancers.iter().all(|it| it.state != BalancerState::Up).then(|| {
        let message = "no load balancer is up, so their clients cannot attach".to_owned();
        warning(
            WarningKind::NoBalancer,
            None,
            message,
            format!("start {} or another one", last.name),
        )
    })
}

fn silent(balancer: &Balancer) -> HealthWarning {
    let time = duration(balancer.silent_seconds * 1000);
    let message = format!("the load balancer {} has been silent for {time}", balancer.name);
    let advice = "start it, or check its log and its link to the nodes of shard 0. This warning \
                  ends after a day, or with `nbdctl node remove` for a machine from `join`";
    warning(WarningKind::BalancerSilent, None, message, advice.to_owned())
}
