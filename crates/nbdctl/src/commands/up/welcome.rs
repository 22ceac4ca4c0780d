//! The message that is printed once the cluster is up.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use nbd_api::{Cluster, HealthStatus, Upgrade};
use nbd_service::HostPort;
use serde::de::DeserializeOwned;

use super::plan::Plan;
use super::shape::counted;
use super::supervisor::{BALANCER, ServiceState, Supervisor};
use crate::shell;

/// Only a failure delays a new cluster for longer, and `nbdctl health` then names it.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for counting the volumes.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// Delay between attempts to count the volumes.
const PAUSE: Duration = Duration::from_millis(100);

/// The number of volumes, if all shards answer in time.
pub(super) async fn volumes(plan: &Plan) -> Option<u64> {
    // The count is incomplete while a shard is down.
    let is_whole = |cluster: &Cluster| cluster.health != HealthStatus::Down;
    Some(poll(plan, "/cluster", COUNT_TIMEOUT, is_whole).await?.volumes)
}

/// Waits for the format level and the map of a new cluster, which many commands need.
pub(super) async fn wait_until_whole(plan: &Plan) {
    let is_raised = |it: &Upgrade| it.level == it.target_level && it.blockers.is_empty();
    if poll(plan, "/cluster/upgrade", START_TIMEOUT, is_raised).await.is_some() {
        poll(plan, "/cluster/plan", START_TIMEOUT, |_: &nbd_api::Plan| true).await;
    }
}

/// Asks the control API until its answer satisfies `holds`.
async fn poll<T: DeserializeOwned>(
    plan: &Plan,
    path: &str,
    within: Duration,
    holds: fn(&T) -> bool,
) -> Option<T> {
    let config = ureq::Agent::config_builder().proxy(None).timeout_global(Some(COUNT_TIMEOUT));
    let (agent, started_at) = (ureq::Agent::from(config.build()), Instant::now());
    while started_at.elapsed() < within {
        let request = agent.get(format!("http://{}{}{path}", plan.api, nbd_api::PREFIX));
        let call = move || request.call()?.body_mut().read_to_string();
        let answer = match tokio::task::spawn_blocking(call).await.ok()? {
            Err(ureq::Error::StatusCode(400..=403)) => return None,
            text => text.ok().and_then(|text| serde_json::from_str(&text).ok()),
        };
        if let Some(answer) = answer.filter(holds) {
            return Some(answer);
        }
        tokio::time::sleep(PAUSE).await;
    }
    None
}

/// Builds the message. `volumes` is the number of volumes, if known.
pub(super) fn text(plan: &Plan, supervisor: &Supervisor, volumes: Option<u64>) -> String {
    let (nbd, api) = (local(&plan.nbd), local(&plan.api));
    let (shape, data_dir) = (shape(plan), plan.data_dir.display());
    let cluster = match volumes {
        _ if plan.is_new => "New cluster".to_owned(),
        Some(count) => {
            format!("Cluster with {}", counted(usize::try_from(count).unwrap_or(0), "volume"))
        }
        None => "Cluster".to_owned(),
    };
    let services = services(plan, supervisor);
    // Use the path that the user typed, so that the commands can be pasted.
    let nbdctl = shell::word(&std::env::args().next().unwrap_or_else(|| "nbdctl".to_owned()));
    // Omit the flags for default addresses.
    let at = match nbd.to_string().as_str() {
        "127.0.0.1:10809" => String::new(),
        address => format!(" --nbd {}", shell::word(address)),
    };
    let server = match api.to_string().as_str() {
        "127.0.0.1:8090" => String::new(),
        _ => format!("--server {} ", shell::word(&format!("http://{api}"))),
    };
    let watch = if supervisor.pid(BALANCER).is_some() {
        "Try failover:  kill -9 a replica (or -STOP and -CONT): clients see a pause, no error\n"
    } else {
        "Try failover:  start with --processes, then kill any replica\n"
    };
    let added = added(plan);
    let with_tls = super::tls::instructions(plan, &nbdctl, &nbd);
    let uri = shell::word(&format!("nbd://{nbd}/vol1"));
    format!(
        "\
{cluster} in {data_dir}.
Cinderblock is up: {shape}.
{added}
Create a volume, and use it as a block device, in a virtual machine, or with any NBD client:
  {nbdctl} {server}volume create vol1
  sudo {nbdctl} {server}attach vol1{at}
  {nbdctl} {server}qemu-disk vol1{at} -- qemu-system-x86_64 -m 1G
  nbdinfo {uri}
{with_tls}Look at the cluster:
  {nbdctl} {server}volume list
  http://{api}/console   (web console)
  http://{api}/docs      (API reference)

{services}
{watch}Stop with Ctrl-C. All acknowledged writes are on disk.
"
    )
}

/// Replaces a wildcard listen address with the loopback address.
fn local(address: &HostPort) -> HostPort {
    let host = match address.host() {
        "0.0.0.0" => "127.0.0.1",
        "[::]" => "[::1]",
        _ => return address.clone(),
    };
    format!("{host}:{}", address.port()).parse().unwrap_or_else(|_| address.clone())
}

/// The line about nodes that were added, or have joined, if any.
fn added(plan: &Plan) -> String {
    if plan.added.is_empty() {
        return plan.joined_note();
    }
    let names: Vec<&str> = plan.added.iter().map(nbd_model::NodeName::as_str).collect();
    format!("New: {}. Each becomes a voter once it has caught up.\n", names.join(", "))
}

/// `1 shard of 3 replicas`, or `2 shards of 3 replicas on 3 nodes`. If the shards differ: `2
/// shards, 5 replicas on 5 nodes`.
fn shape(plan: &Plan) -> String {
    let map = plan.placed.shard_map();
    let counts: Vec<usize> = map.shards().map(|(_, nodes)| nodes.len()).collect();
    let shards = counted(counts.len(), "shard");
    let replicas = match counts.iter().all(|count| *count == counts[0]) {
        true => format!("{shards} of {}", counted(counts[0], "replica")),
        false => format!("{shards}, {}", counted(counts.iter().sum(), "replica")),
    };
    match counts.len() {
        1 => replicas,
        _ => format!("{replicas} on {}", counted(plan.placed.nodes().len(), "node")),
    }
}

/// One line per service, with its name, process id and addresses.
fn services(plan: &Plan, supervisor: &Supervisor) -> String {
    let nodes = plan.cluster.nodes().iter().map(|node| (node.name.as_str(), &node.addresses));
    let nodes = nodes.map(|(name, addresses)| (name, Some(&addresses.nbd), &addresses.http));
    let fronts = [("load balancer", Some(&plan.nbd), &plan.http), ("control API", None, &plan.api)];
    let mut text = String::new();
    for (index, (name, nbd, http)) in fronts.into_iter().chain(nodes).enumerate() {
        let pid = supervisor.pid(index).map(|pid| format!("pid {pid:<9}")).unwrap_or_default();
        let nbd = nbd.map(|nbd| format!("nbd://{nbd}")).unwrap_or_default();
        let state = match supervisor.state(index) {
            ServiceState::Starting => "  (not ready yet)",
            ServiceState::Exited => "  (has ended)",
            ServiceState::Ready | ServiceState::Drained => "",
        };
        let line = writeln!(text, "{name:<14} {pid}{nbd:<23} http://{http}/health{state}");
        debug_assert!(line.is_ok(), "writing to a String cannot fail");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_addresses_become_loopback() {
        let local = |text: &str| local(&text.parse().unwrap()).to_string();
        assert_eq!((local("0.0.0.0:1"), local("[::]:2")), ("127.0.0.1:1".into(), "[::1]:2".into()));
        assert_eq!(local("10.0.0.5:1"), "10.0.0.5:1");
    }
}
