//! Reports this load balancer to the nodes of shard 0, where the control API finds it.

use std::net::SocketAddr;
use std::time::Duration;

use nbd_front::Finder;
use nbd_map::StartContacts;
use nbd_model::ShardId;
use nbd_rpc::limits::BALANCER_REPORT_INTERVAL;
use nbd_rpc::v1::tls_reports_client::TlsReportsClient;
use nbd_rpc::{Channels, KnownCluster, reason, v1};
use nbd_service::LiveCluster;
use nbd_service::tasks::TaskSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::config::Config;

/// How long a stop waits for the last report. A frozen node must not delay a restart for long.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct Reporter {
    /// The fields that never change.
    report: v1::BalancerTls,
    cluster: KnownCluster,
    live: LiveCluster,
    /// Those of the leader watches, so the reports need no connections of their own.
    channels: Channels,
    contacts: StartContacts,
}

impl Reporter {
    pub(crate) fn new(
        config: &Config,
        nbd: SocketAddr,
        finder: &Finder,
        contacts: StartContacts,
    ) -> Self {
        let (name, address, instance) = (config.name.to_string(), nbd.to_string(), rand::random());
        Self {
            report: v1::BalancerTls { name, instance, address, ..Default::default() },
            cluster: finder.id_search().cluster().clone(),
            live: config.live.clone(),
            channels: finder.links().channels().clone(),
            contacts,
        }
    }

    /// Reports until `stop`. A drain already announces the stop, because a supervisor may kill the
    /// process before the drain ends.
    pub(crate) async fn run(self, draining: CancellationToken, stop: CancellationToken) {
        draining.run_until_cancelled(self.repeat(false)).await;
        stop.run_until_cancelled(self.repeat(true)).await;
        _ = timeout(LAST_REPORT_TIMEOUT, self.send(true).join_all()).await;
    }

    async fn repeat(&self, is_stopping: bool) {
        loop {
            // Dropping the set ends the calls that have no answer by the next round.
            let _calls = self.send(is_stopping);
            sleep(BALANCER_REPORT_INTERVAL).await;
        }
    }

    fn send(&self, is_stopping: bool) -> TaskSet<()> {
        let tls = self.cluster.security().status();
        let has_stale_contacts = self.contacts.are_stale();
        let balancer =
            Some(v1::BalancerTls { tls, is_stopping, has_stale_contacts, ..self.report.clone() });
        let request = v1::ReportTlsRequest { cluster: self.cluster.peer_label(), balancer };
        let (config, mut calls) = (self.live.current(), TaskSet::new());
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
