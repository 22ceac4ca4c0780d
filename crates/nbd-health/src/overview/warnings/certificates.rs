//! Certificates that expire or cannot be renewed, and TLS files that are unusable or out of date.

use std::collections::BTreeSet;

use nbd_api::{HealthWarning, WarningKind};
use nbd_rpc::v1;
use nbd_tls::files::{CA_CERT, CA_CRL, SERVER_CERT};

use super::access::{FOLLOW_MAP, not_stored};
use super::{duration, warning};
use crate::limits::CERTIFICATE_WARNING_MS;
use crate::overview::Overview;

const RENEW: &str = "run `nbdctl ca renew` and copy the TLS directories; if the process renews by \
                     itself, its log says why it cannot";
const CHANGE_CA: &str = "start a change of the CA with `nbdctl ca init --next`, or remove a CA \
                         that is no longer used";
const MEND_RENEWAL: &str = "`renew` in policy.toml must name a control API that runs with --ca; \
                            `nbdctl ca renew control --host HOST` adds a missing name";
const REPLACE: &str = "get a new certificate from its issuer, and replace the file";
const RENEW_LOCALLY: &str = "run `nbdctl ca renew` on its machine; the log of the process says \
                             why it has not renewed by itself";
const START_KUBE: &str = "the Deployment nbd-kube renews it: start that, or check its log";
const ROTATE: &str = "replace the CA with `nbdctl ca rotate`";
const START_CONTROL: &str = "the control API of the same machine signs: start it, or check its log";

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    warnings_at(overview, u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0))
}

fn warnings_at(overview: &Overview, now_ms: u64) -> Vec<HealthWarning> {
    let nodes = overview
        .reports()
        .map(|(name, it)| (Some(name), name.to_owned(), &it.tls, overview.is_enrolled(name)));
    let balancers = overview.reports().flat_map(|(_, reply)| &reply.balancers);
    let balancers = balancers.map(|it| {
        (None, format!("the load balancer {}", it.name), &it.tls, overview.is_enrolled(&it.name))
    });
    let access = overview.access.as_ref();
    let has_machines = access.is_some_and(|it| !it.machines.is_empty());
    let own = (None, "the control API".to_owned(), &overview.own_tls, has_machines);
    let mut warnings = Vec::new();
    let processes = Vec::from_iter(nodes.chain(balancers).chain([own]));
    // The first list of a CA is empty, so a process may do without it.
    let list_of = |tls: &v1::TlsStatus| Some(tls.revocation_number?.max(1));
    let newest_list = processes.iter().filter_map(|(_, _, tls, _)| list_of(tls.as_ref()?)).max();
    let newest_list = access.map(|it| it.revocation_number).or(newest_list);
    let change_ca = if access.is_some() { ROTATE } else { CHANGE_CA };
    for (node, who, tls, is_enrolled) in processes {
        let Some(tls) = tls else { continue };
        let v1::TlsWarnings { expiring, reload_error, renewal_error, store_error, .. } =
            tls.warnings.clone().unwrap_or_else(|| of_earlier_release(tls.expires_ms, now_ms));
        let (renew, mend_renewal) =
            if is_enrolled { (RENEW_LOCALLY, START_CONTROL) } else { (RENEW, MEND_RENEWAL) };
        for certificate in &expiring {
            let message = describe(certificate, &who, now_ms);
            let advice = match (certificate.file.as_str(), certificate.ca) {
                (SERVER_CERT, false) if access.is_some_and(|it| it.has_bundle) => START_KUBE,
                (SERVER_CERT, false) => renew,
                (CA_CERT, _) => change_ca,
                _ => REPLACE,
            };
            warnings.push(warning(
                WarningKind::CertificateExpires,
                node,
                message,
                advice.to_owned(),
            ));
        }
        if !store_error.is_empty() {
            // The control API that answers may be among those of the machines, which have names.
            let is_own = overview.own_tls.as_ref() == Some(tls);
            let mut named = access.iter().flat_map(|it| &it.machines).flat_map(|it| &it.1);
            if !(is_own && named.any(|it| it.serial == tls.serial)) {
                warnings.push(not_stored(node, &who, &store_error));
            }
        } else if list_of(tls).is_some_and(|number| Some(number) < newest_list) {
            let message = format!("{who} has an old revocation list, and may admit revoked keys");
            let advice = match access {
                Some(_) => FOLLOW_MAP.to_owned(),
                None => format!("copy the newest {CA_CRL} to its TLS directory"),
            };
            warnings.push(warning(WarningKind::RevocationsOutdated, node, message, advice));
        }
        if !renewal_error.is_empty() {
            let message = format!("{who} cannot renew its certificate at {renewal_error}");
            warnings.push(warning(
                WarningKind::RenewalFails,
                node,
                message,
                mend_renewal.to_owned(),
            ));
        }
        if !reload_error.is_empty() {
            let message = format!("{who} {reload_error}");
            let advice = "correct the file; until then, its last valid version stays in effect";
            warnings.push(warning(WarningKind::TlsFileInvalid, node, message, advice.to_owned()));
        }
    }
    // Each load balancer reports to several nodes.
    let mut seen = BTreeSet::new();
    warnings.retain(|warning| seen.insert(warning.message.clone()));
    warnings
}

fn of_earlier_release(expires_ms: u64, now_ms: u64) -> v1::TlsWarnings {
    let own = v1::ExpiringCertificate { file: SERVER_CERT.to_owned(), ca: false, expires_ms };
    let is_due = expires_ms.saturating_sub(now_ms) < CERTIFICATE_WARNING_MS;
    v1::TlsWarnings { expiring: Vec::from_iter(is_due.then_some(own)), ..<_>::default() }
}

fn describe(expiring: &v1::ExpiringCertificate, who: &str, now_ms: u64) -> String {
    let when = match expiring.expires_ms.checked_sub(now_ms) {
        Some(left) => format!("expires in {}", duration(left)),
        None => format!("expired {} ago", duration(now_ms - expiring.expires_ms)),
    };
    let what = match (expiring.file.as_str(), expiring.ca) {
        (SERVER_CERT, false) => "the certificate".to_owned(),
        (CA_CERT, _) => format!("a CA in {CA_CERT}"),
        (file, true) => format!("an intermediate CA in {file}"),
        (file, false) => format!("the certificate in {file}"),
    };
    format!("{what} of {who} {when}")
}

#[cfg(test)]
mod tests {
    use super::super::tests::overview;
    use super::*;

    #[test]
    fn each_process_of_an_earlier_release_is_named_once_from_30_days_before_the_end() {
        const DAY_MS: u64 = 86_400_000;
        let ends = |day: u64| Some(v1::TlsStatus { expires_ms: day * DAY_MS, ..<_>::default() });
        let mut overview = overview([None, None, None]);
        overview.own_tls = ends(97);
        for (node, tls) in overview.nodes.values_mut().zip([ends(130), ends(129), None]) {
            let reply = node.answer.as_mut().unwrap();
            reply.tls = tls;
            reply.balancers = vec![<_>::default()];
            (reply.balancers[0].name, reply.balancers[0].tls) = ("lb".to_owned(), ends(101));
        }
        let warnings = warnings_at(&overview, 100 * DAY_MS);
        assert_eq!(
            Vec::from_iter(warnings.iter().map(|warning| warning.message.as_str())),
            [
                "the certificate of n2 expires in 29 days",
                "the certificate of the load balancer lb expires in 24 h",
                "the certificate of the control API expired 3 days ago",
            ]
        );
    }
}
