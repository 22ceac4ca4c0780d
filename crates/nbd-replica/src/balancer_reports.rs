//! The gRPC service `TlsReports`. It keeps the reports of load balancers for the control API, which
//! cannot ask them itself.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use nbd_front::limits::PROCESS_NAME_BYTES_MAX;
use nbd_rpc::limits::BALANCER_REPORT_LIFETIME;
use nbd_rpc::v1::tls_reports_server::TlsReports;
use nbd_rpc::{CallRefusal, KnownCluster, v1};
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use crate::limits::BALANCER_REPORTS_MAX;

/// The version of all load balancers that report none.
const UNREPORTED_VERSION: &str = "0.1.0";

/// The last report of each load balancer. Clones share state.
#[derive(Debug, Clone)]
pub(crate) struct BalancerReports {
    cluster: KnownCluster,
    /// By the load balancer's instance. A leaf lock.
    entries: Arc<Mutex<BTreeMap<u64, Entry>>>,
}

#[derive(Debug)]
struct Entry {
    report: v1::BalancerTls,
    /// The first report of any process with this name and address.
    first: Instant,
    last: Instant,
}

impl Entry {
    fn is_recent(&self, now: Instant) -> bool {
        now < self.last + BALANCER_REPORT_LIFETIME
    }
}

impl BalancerReports {
    pub(crate) fn new(cluster: KnownCluster) -> Self {
        Self { cluster, entries: Arc::default() }
    }

    /// The recent reports of the load balancers that have a TLS directory.
    pub(crate) fn with_tls(&self, now: Instant) -> Vec<v1::BalancerTls> {
        let entries = self.entries.lock();
        let recent = entries.values().filter(|it| it.is_recent(now) && it.report.tls.is_some());
        recent.map(|it| it.report.clone()).collect()
    }

    pub(crate) fn known(&self, now: Instant) -> Vec<v1::KnownBalancer> {
        let since = |then| u64::try_from(now.duration_since(then).as_millis()).unwrap_or(u64::MAX);
        let view = |Entry { report, first, last }: &Entry| v1::KnownBalancer {
            name: report.name.clone(),
            instance: report.instance,
            address: report.address.clone(),
            is_stopping: report.is_stopping,
            has_stale_contacts: report.has_stale_contacts,
            machine_address: report.machine_address.clone(),
            links: report.links.clone(),
            version: match report.version.as_str() {
                "" => UNREPORTED_VERSION.to_owned(),
                version => version.to_owned(),
            },
            silent_ms: since(*last),
            known_ms: since(*first),
        };
        self.entries.lock().values().map(view).collect()
    }

    fn record(&self, mut report: v1::BalancerTls, now: Instant) -> Result<(), CallRefusal> {
        let texts = [&report.name, &report.address, &report.machine_address, &report.version];
        let detoured = report.links.as_ref().map(|links| &links.detoured_node);
        if texts.into_iter().chain(detoured).any(|text| text.len() > PROCESS_NAME_BYTES_MAX) {
            return Err(CallRefusal::Malformed("the load balancer's name or address is too long"));
        }
        let mut entries = self.entries.lock();
        // The last report of a process can overtake the one before it.
        report.is_stopping |= entries.get(&report.instance).is_some_and(|it| it.report.is_stopping);
        let is_same =
            |it: &Entry| it.report.name == report.name && it.report.address == report.address;
        let first = entries.values().find(|it| is_same(it)).map_or(now, |it| it.first);
        entries.remove(&report.instance);
        entries.retain(|_, it| it.is_recent(now) || !is_same(it));
        if entries.len() >= BALANCER_REPORTS_MAX {
            // A process that has failed matters more than one that was stopped.
            let gone = entries.values().filter(|it| !it.is_recent(now));
            let oldest = gone.min_by_key(|it| (!it.report.is_stopping, it.last));
            let (what, limit) = ("reports of load balancers", BALANCER_REPORTS_MAX);
            let instance = oldest.ok_or(CallRefusal::TooMany { what, limit })?.report.instance;
            entries.remove(&instance);
        }
        entries.insert(report.instance, Entry { report, first, last: now });
        Ok(())
    }
}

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

    fn report(instance: u64) -> v1::BalancerTls {
        let (name, tls) = (format!("lb-{instance}"), Some(v1::TlsStatus::default()));
        v1::BalancerTls { name, instance, tls, ..Default::default() }
    }

    #[test]
    fn only_a_load_balancer_that_is_gone_makes_room() {
        let (reports, now) = (BalancerReports::new("demo".parse().unwrap()), Instant::now());
        let limit = BALANCER_REPORTS_MAX as u64;
        (0..limit).for_each(|instance| reports.record(report(instance), now).unwrap());
        assert!(reports.record(report(limit), now).is_err());
        reports.record(v1::BalancerTls { is_stopping: true, ..report(9) }, now).unwrap();
        reports.record(report(7), now + BALANCER_REPORT_LIFETIME / 2).unwrap();
        let later = now + BALANCER_REPORT_LIFETIME;
        assert_eq!(reports.with_tls(later), [report(7)]);
        reports.record(report(limit), later).unwrap();
        let known = reports.known(later);
        assert!(known.len() == BALANCER_REPORTS_MAX && known.iter().all(|it| it.instance != 9));
    }

    #[test]
    fn a_restart_replaces_the_earlier_process() {
        let (reports, now) = (BalancerReports::new("demo".parse().unwrap()), Instant::now());
        let later = now + BALANCER_REPORT_LIFETIME;
        reports.record(report(1), now).unwrap();
        reports.record(v1::BalancerTls { instance: 2, ..report(1) }, later).unwrap();
        let known = reports.known(later).into_iter().map(|it| (it.instance, it.known_ms));
        assert_eq!(Vec::from_iter(known), [(2, 5000)]);
    }
}
