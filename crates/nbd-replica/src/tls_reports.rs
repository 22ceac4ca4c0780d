//! The gRPC service `TlsReports`. It keeps the TLS state of load balancers for the control API,
//! which cannot ask them itself.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use nbd_rpc::limits::TLS_REPORT_LIFETIME;
use nbd_rpc::v1::tls_reports_server::TlsReports;
use nbd_rpc::{CallRefusal, KnownCluster, v1};
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use crate::limits::TLS_REPORTS_MAX;

/// The recent reports of load balancers. Clones share state.
#[derive(Debug, Clone)]
pub(crate) struct BalancerReports {
    cluster: KnownCluster,
    /// Each report with the time of its arrival, by the load balancer's instance. A leaf lock.
    reports: Arc<Mutex<BTreeMap<u64, (Instant, v1::BalancerTls)>>>,
}

impl BalancerReports {
    pub(crate) fn new(cluster: KnownCluster) -> Self {
        Self { cluster, reports: Arc::default() }
    }

    /// The reports that are younger than [`TLS_REPORT_LIFETIME`].
    pub(crate) fn recent(&self, now: Instant) -> Vec<v1::BalancerTls> {
        let reports = self.reports.lock();
        let recent = reports.values().filter(|(at, _)| now < *at + TLS_REPORT_LIFETIME);
        recent.map(|(_, report)| report.clone()).collect()
    }

    fn record(&self, report: v1::BalancerTls, now: Instant) -> Result<(), CallRefusal> {
        let mut reports = self.reports.lock();
        reports.remove(&report.instance);
        reports.retain(|_, (at, _)| now < *at + TLS_REPORT_LIFETIME);
        if reports.len() >= TLS_REPORTS_MAX {
            let what = "reports of load balancers";
            return Err(CallRefusal::TooMany { what, limit: TLS_REPORTS_MAX });
        }
        reports.insert(report.instance, (now, report));
        Ok(())
    }
}

#[tonic::async_trait]
impl TlsReports for BalancerReports {
    async fn report_tls(
        &self,
        request: Request<v1::ReportTlsRequest>,
    ) -> Result<Response<v1::ReportTlsReply>, Status> {
        let v1::ReportTlsRequest { cluster, balancer } = request.into_inner();
        self.cluster.check_node(&cluster)?;
        let report = balancer.ok_or(CallRefusal::Malformed("the call has no report"))?;
        self.record(report, Instant::now())?;
        Ok(Response::new(v1::ReportTlsReply {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_replaced_bounded_and_forgotten() {
        let (reports, now) = (BalancerReports::new("demo".parse().unwrap()), Instant::now());
        let report = |instance| v1::BalancerTls { instance, ..Default::default() };
        let limit = TLS_REPORTS_MAX as u64;
        (0..limit).for_each(|instance| reports.record(report(instance), now).unwrap());
        assert!(reports.record(report(limit), now).is_err());
        reports.record(report(7), now + TLS_REPORT_LIFETIME / 2).unwrap();
        assert_eq!(reports.recent(now).len(), TLS_REPORTS_MAX);
        let later = now + TLS_REPORT_LIFETIME;
        assert_eq!(reports.recent(later), [report(7)]);
        reports.record(report(limit), later).unwrap();
    }
}
