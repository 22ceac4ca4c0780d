//! Load balancers that have fallen silent, and the loss of the last one.

use nbd_api::{Balancer, BalancerState, HealthWarning};

use super::{Overview, duration, warning};

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    let balancers = overview.balancers();
    let silent = balancers.iter().filter(|it| it.state == BalancerState::Silent).map(silent);
    none_left(&balancers).into_iter().chain(silent).collect()
}

fn none_left(balancers: &[Balancer]) -> Option<HealthWarning> {
    let last = balancers.iter().min_by_key(|it| it.silent_seconds)?;
    balancers.iter().all(|it| it.state != BalancerState::Up).then(|| {
        let message = "no load balancer is up, so their clients cannot attach".to_owned();
        warning("no_balancer", None, message, format!("start {} or another one", last.name))
    })
}

fn silent(balancer: &Balancer) -> HealthWarning {
    let time = duration(balancer.silent_seconds * 1000);
    let message = format!("the load balancer {} has been silent for {time}", balancer.name);
    let advice = "start it, or check its log and its link to the nodes of shard 0".to_owned();
    warning("balancer_silent", None, message, advice)
}
