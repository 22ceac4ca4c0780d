//! Reports this load balancer to the nodes of shard 0, where the control API finds it.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use nbd_front::Finder;
use nbd_map::StartContacts;
use nbd_model::ShardId;
use nbd_net::own_address;
use nbd_rpc::limits::BALANCER_REPORT_INTERVAL;
use nbd_rpc::v1::tls_reports_client::TlsReportsClient;
use nbd_rpc::{Channels, KnownCluster, reason, v1};
use nbd_service::LiveCluster;
use nbd_service::tasks::TaskSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::config::{Config, host_name};

/// How long a stop waits for the last report. A frozen node must not delay a restart for long.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// The load balancer reports that it follows no node after this time. A watch needs up to a second
/// to open again.
const UNFOLLOWED_MIN: Duration = Duration::from_secs(3);

pub(crate) struct Reporter {
    /// The fields that never change.
    report: v1::BalancerTls,
    nbd: SocketAddr,
    cluster: KnownCluster,
    live: LiveCluster,
    /// Those of the leader watches, so the reports need no connections of their own.
    channels: Channels,
    contacts: StartContacts,
    finder: Finder,
    /// When a watch was last open, or else the start.
    followed_at: Instant,
}

impl Reporter {
    pub(crate) fn new(
        config: &Config,
        nbd: SocketAddr,
        finder: &Finder,
        contacts: StartContacts,
    ) -> Self {
        let (name, address, instance) = (config.name.to_string(), nbd.to_string(), rand::random());
        let version = nbd_service::version::as_word();
        Self {
            report: v1::BalancerTls { name, instance, address, version, ..Default::default() },
            nbd,
            cluster: finder.id_search().cluster().clone(),
            live: config.live.clone(),
            channels: finder.links().channels().clone(),
            contacts,
            finder: finder.clone(),
            followed_at: Instant::now(),
        }
    }

    pub(crate) const fn instance(&self) -> u64 {
        self.report.instance
    }

    /// Reports until `stop`. A drain already announces the stop, because a supervisor may kill the
    /// process before the drain ends.
    pub(crate) async fn run(mut self, draining: CancellationToken, stop: CancellationToken) {
        draining.run_until_cancelled(self.repeat(false)).await;
        stop.run_until_cancelled(self.repeat(true)).await;
        _ = timeout(LAST_REPORT_TIMEOUT, self.send(true).join_all()).await;
    }

    async fn repeat(&mut self, is_stopping: bool) {
        loop {
            // Dropping the set ends the calls that have no answer by the next round.
            let _calls = self.send(is_stopping);
            sleep(BALANCER_REPORT_INTERVAL).await;
        }
    }

    fn links(&mut self) -> v1::BalancerLinks {
        if self.finder.reaches_a_node() {
            self.followed_at = Instant::now();
        }
        let mut leaders = self.finder.statuses().filter_map(|it| it.borrow().route.leader.clone());
        let detoured = leaders.find(|leader| leader.forwarded);
        v1::BalancerLinks {
            follows_no_node: self.followed_at.elapsed() >= UNFOLLOWED_MIN,
            detoured_node: detoured.map(|leader| leader.node.to_string()).unwrap_or_default(),
        }
    }

    fn send(&mut self, is_stopping: bool) -> TaskSet<()> {
        let tls = self.cluster.security().status();
        let has_stale_contacts = self.contacts.are_stale();
        let config = self.live.current();
        let nodes = Vec::from_iter(config.nodes().iter().map(|it| it.addresses.nbd.host()));
        let machine_address = machine_address(self.nbd, &nodes, &host_name()).unwrap_or_default();
        let balancer = Some(v1::BalancerTls {
            tls,
            is_stopping,
            has_stale_contacts,
            machine_address,
            links: Some(self.links()),
            ..self.report.clone()
        });
        let request = v1::ReportTlsRequest { cluster: self.cluster.peer_label(), balancer };
        let mut calls = TaskSet::new();
        for node in config.replicas(ShardId(0)).iter().filter_map(|name| config.node(name)) {
            let address = node.addresses.grpc.to_string();
            let Ok(channel) = self.channels.to(None, &address) else { continue };
            let request = request.clone();
            calls.spawn(async move {
                if let Err(status) = TlsReportsClient::new(channel).report_tls(request).await {
                    debug!(address, why = reason(&status), "report to a node failed");
                }
            });
        }
        calls
    }
}

/// Where clients reach a load balancer that listens on all interfaces. `nodes` are their hosts.
///
/// If nodes have names, only one of those counts. The IP address of a container would not last, and
/// no certificate has it.
fn machine_address(listening: SocketAddr, nodes: &[&str], host_name: &str) -> Option<String> {
    if !listening.ip().is_unspecified() {
        return None;
    }
    let parse = |host: &&str| host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let Some(addresses) = nodes.iter().map(parse).collect::<Option<Vec<_>>>() else {
        let short = |name: &str| name.split('.').next().map(str::to_ascii_lowercase);
        let mut own = nodes.iter().filter(|host| short(host) == short(host_name));
        let host = own.next().filter(|first| own.all(|other| other == *first))?;
        return Some(format!("{host}:{}", listening.port()));
    };
    let fits = |it: &IpAddr| !it.is_loopback() && (it.is_ipv4() || listening.is_ipv6());
    let mut addresses = addresses.into_iter().filter(fits);
    let of_node = addresses.clone().find(|it| own_address::is_own(*it));
    let own =
        of_node.or_else(|| addresses.find_map(own_address::towards).map(own_address::lasting));
    Some(SocketAddr::new(own?, listening.port()).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_a_node_on_this_machine_counts() {
        let address = |nodes: &[&str]| machine_address(([0; 4], 10809).into(), nodes, "B");
        assert_eq!(address(&["a.example", "b.example", "b.example"]).unwrap(), "b.example:10809");
        assert_eq!(address(&["b.east", "b.west"]), None);
        assert_eq!(address(&["nbd-1-1", "127.0.0.1"]), None);
        assert_eq!(address(&["127.0.0.1", "[::1]"]), None);
    }
}
