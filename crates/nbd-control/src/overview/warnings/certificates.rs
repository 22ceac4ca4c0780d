//! Certificates that expire soon, or have expired.

use std::collections::BTreeSet;
use std::time::SystemTime;

use nbd_api::HealthWarning;
use nbd_rpc::v1;
use nbd_tls::Tls;

use super::{duration, warning};
use crate::limits::CERTIFICATE_WARNING_MS;
use crate::overview::Overview;

const ADVICE: &str = "run `nbdctl ca renew` and copy the TLS directories; if the process renews by \
                      itself, its log says why it cannot";

/// The end of the control API's own certificate, in milliseconds since the Unix epoch.
pub(super) fn end_ms(tls: Option<&Tls>) -> Option<u64> {
    let end = tls?.certificate()?.not_after.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    u64::try_from(end.as_millis()).ok()
}

pub(super) fn warnings(overview: &Overview) -> Vec<HealthWarning> {
    warnings_at(overview, u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0))
}

fn warnings_at(overview: &Overview, now_ms: u64) -> Vec<HealthWarning> {
    let end = |tls: &Option<v1::TlsStatus>| tls.as_ref().map(|tls| tls.expires_ms);
    let nodes = overview.reports().map(|(name, it)| (Some(name), name.to_owned(), end(&it.tls)));
    let balancers = overview.reports().flat_map(|(_, reply)| &reply.balancers);
    let balancers =
        balancers.map(|it| (None, format!("the load balancer {}", it.name), end(&it.tls)));
    let own = (None, "the control API".to_owned(), overview.own_certificate_end_ms);
    let (mut warnings, mut warned) = (Vec::new(), BTreeSet::new());
    for (node, who, end_ms) in nodes.chain(balancers).chain([own]) {
        let Some(end_ms) = end_ms else { continue };
        let when = match end_ms.checked_sub(now_ms) {
            Some(CERTIFICATE_WARNING_MS..) => continue,
            Some(left) => format!("expires in {}", duration(left)),
            None => format!("expired {} ago", duration(now_ms - end_ms)),
        };
        // Each load balancer reports to several nodes.
        if warned.insert(who.clone()) {
            let message = format!("the certificate of {who} {when}");
            warnings.push(warning("certificate_expires", node, message, ADVICE.to_owned()));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::super::tests::overview;
    use super::*;

    #[test]
    fn each_process_is_named_once_from_30_days_before_the_end() {
        const DAY_MS: u64 = 86_400_000;
        let ends = |day: u64| Some(v1::TlsStatus { expires_ms: day * DAY_MS, ..<_>::default() });
        let mut overview = overview([None, None, None]);
        overview.own_certificate_end_ms = Some(97 * DAY_MS);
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
