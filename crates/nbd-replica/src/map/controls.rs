//! What the leader of shard 0 remembers of the running control APIs.
//!
//! A lease only avoids double work, so it needs no log entry. After an election, the holders report
//! their leases again.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_model::Term;
use nbd_model::cluster_map::{CONTROL_SILENCE_MAX, MAP_BYTES_MAX, NODES_MAX};
use nbd_rpc::v1::{ControlReport, ReportControlReply, ReportControlRequest};
use prost::Message as _;
use tokio::time::Instant;
use tonic::Status;

/// A new leader grants no lease for this long, so that the holders come first.
const GRACE: Duration = Duration::from_secs(3);

/// All reports fit into one reply.
const REPORTS_BYTES_MAX: usize = 2 * MAP_BYTES_MAX;

#[derive(Debug, Default)]
pub(super) struct Controls {
    /// The term of `reports`, and the time of the first one.
    since: Option<(Term, Instant)>,
    reports: BTreeMap<u64, (ControlReport, Instant)>,
}

impl Controls {
    pub(super) fn report(
        &mut self,
        request: ReportControlRequest,
        term: Term,
        now: Instant,
    ) -> Result<ReportControlReply, Status> {
        let mut report = request.report.ok_or_else(|| Status::invalid_argument("no report"))?;
        if self.since.is_some_and(|(known, _)| known != term) {
            *self = Self::default();
        }
        let is_partial = now < self.since.get_or_insert((term, now)).1 + GRACE;
        self.reports.retain(|instance, (_, heard)| {
            *instance != report.instance && now < *heard + CONTROL_SILENCE_MAX
        });
        if !is_partial {
            report.leases.extend(request.wanted);
        }
        report.leases.retain(|lease| self.all().all(|other| !other.leases.contains(lease)));
        let bytes: usize = self.all().chain([&report]).map(ControlReport::encoded_len).sum();
        if bytes > REPORTS_BYTES_MAX || self.reports.len() >= 2 * NODES_MAX {
            return Err(Status::failed_precondition("too many control APIs run: stop some"));
        }
        if !request.is_last {
            self.reports.insert(report.instance, (report, now));
        }
        let reports = self.all().cloned().collect();
        let mut reply = ReportControlReply { reports, is_partial, ..<_>::default() };
        reply.digest = xxhash_rust::xxh3::xxh3_64(&reply.encode_to_vec());
        if reply.digest == request.known {
            reply.reports.clear();
        }
        Ok(reply)
    }

    fn all(&self) -> impl Iterator<Item = &ControlReport> {
        self.reports.values().map(|(report, _)| report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_outlasts_an_election_but_not_the_silence_of_its_holder() {
        let (mut controls, start) = (Controls::default(), Instant::now());
        // Term, second, caller, whether it claims to hold the lease, and the holders afterwards.
        for (term, second, instance, claims, holders) in [
            (1, 0, 1, false, &[][..]),
            (1, 3, 1, false, &[1]),
            (1, 4, 2, false, &[1]),
            (2, 5, 2, false, &[]),
            (2, 6, 1, true, &[1]),
            (2, 15, 2, false, &[1]),
            (2, 16, 2, false, &[2]),
            (2, 17, 1, true, &[2]),
        ] {
            let (leases, wanted) = ["job".to_owned()].into_iter().partition(|_| claims);
            let report = Some(ControlReport { instance, leases, ..<_>::default() });
            let request = ReportControlRequest { report, wanted, ..<_>::default() };
            let now = start + Duration::from_secs(second);
            let reports = controls.report(request, Term(term), now).unwrap().reports;
            let found = reports.iter().filter(|it| it.leases == ["job"]).map(|it| it.instance);
            assert_eq!(Vec::from_iter(found), holders, "second {second}");
        }
    }
}
