//! Reports this load balancer's TLS state to the nodes of shard 0, where the control API finds it.

use std::sync::Arc;

use nbd_model::ShardId;
use nbd_rpc::limits::TLS_REPORT_INTERVAL;
use nbd_rpc::v1::tls_reports_client::TlsReportsClient;
use nbd_rpc::{Channels, KnownCluster, reason, v1};
use nbd_service::LiveCluster;
use nbd_service::tasks::TaskSet;
use tokio::time::sleep;
use tracing::debug;

/// Reports forever. Returns at once if the process has no TLS directory.
///
/// `channels` are those of the leader watches, so the reports need no connections of their own.
pub(crate) async fn run(
    name: Arc<str>,
    cluster: KnownCluster,
    live: LiveCluster,
    channels: Channels,
) {
    let instance = rand::random();
    while let Some(tls) = cluster.security().status() {
        let balancer = Some(v1::BalancerTls { name: name.to_string(), instance, tls: Some(tls) });
        let request = v1::ReportTlsRequest { cluster: cluster.peer_label(), balancer };
        let config = live.current();
        // Dropping the set ends the calls that have no answer by the next round.
        let mut calls = TaskSet::new();
        for node in config.replicas(ShardId(0)).iter().filter_map(|name| config.node(name)) {
            let address = node.addresses.grpc.to_string();
            let Ok(channel) = channels.to(None, &address) else { continue };
            let request = request.clone();
            calls.spawn(async move {
                if let Err(status) = TlsReportsClient::new(channel).report_tls(request).await {
                    debug!(address, why = reason(&status), "TLS report failed");
                }
            });
        }
        sleep(TLS_REPORT_INTERVAL).await;
    }
}
