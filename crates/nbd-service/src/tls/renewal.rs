//! Renews the certificate of this process at the control API that `policy.toml` names.
//!
//! ```text
//!  new key ──▶ request over HTTPS ──▶ check the answer ──▶ write the files ──▶ reload
//!              the current certificate   same owner, and a
//!              proves who asks           CA that this process trusts
//! ```
//!
//! Until a renewal is due, the process only checks that one would work. Health shows a failure.
//! During a rotation of the CA, the answer to that check orders the renewal.
//!
//! Processes that share a directory need no coordination. The others load the new files within a
//! second, and their renewal is then no longer due. If two renew at once, one whole pair remains.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use nbd_ca::RenewalRequest;
use nbd_tls::{Certificate, Tls};
use rustix::fs::Access;
use serde_json::{Value, json};
use tracing::{info, warn};
use ureq::Agent;

use crate::http::client;
use crate::{HumanDuration, workers};

/// The route of the control API that renews a certificate.
pub const RENEWAL_PATH: &str = "/api/v1/certificates/renew";

/// The header with which the answer to a check orders a renewal.
pub const RENEWAL_DUE: &str = "renewal-due";

/// The share of a certificate's lifetime after which it is renewed. The rest covers long outages of
/// the control API.
const DUE_SHARE: f64 = 2.0 / 3.0;

/// Each process waits a random share of the lifetime longer, up to this one. All certificates of a
/// cluster begin together, and their renewals would otherwise arrive together.
const SPREAD_SHARE: f64 = 0.01;

/// The delay after a first failure. It doubles with each further one.
const RETRY_MIN: Duration = Duration::from_secs(1);

/// The last third of a lifetime has room for at least this many attempts.
const ATTEMPTS_MIN: u32 = 20;

/// The longest delay after a failed renewal.
const RETRY_MAX: Duration = Duration::from_secs(3600);

/// The time between checks, within which health learns that the CA is lost or back.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Checks may fail for this long without a warning, as they do while the control API starts.
const CHECK_GRACE: Duration = Duration::from_secs(5);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The largest answer. A certificate with a hundred host names has less than 40 KiB.
const ANSWER_BYTES_MAX: u64 = 256 << 10;

/// The most characters of a refusal that are logged.
const DETAIL_CHARS_MAX: usize = 300;

/// Why a renewal failed. The current certificate then stays in effect.
#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error("cannot write to {}: {cause}; make it writable, or turn renewal off", dir.display())]
    ReadOnly { dir: PathBuf, cause: rustix::io::Errno },
    #[error("no answer from the control API: {0}")]
    Unanswered(String),
    #[error("the control API answered with status {status}: {detail:?}")]
    Refused { status: u16, detail: String },
    #[error("the new certificate is unusable: {0}")]
    Unusable(nbd_tls::Reason),
    #[error(transparent)]
    Files(#[from] nbd_ca::Error),
}

/// Renews the certificate whenever it is due and the policy names a control API.
pub(super) async fn run(tls: Tls) -> Infallible {
    let share = DUE_SHARE + SPREAD_SHARE * rand::random::<f64>();
    let (mut changes, mut retry) = (tls.changes(), RETRY_MIN);
    let mut failing_since = None;
    loop {
        let (Some(url), Some(own)) = (tls.policy().renew, tls.certificate()) else {
            tls.set_renewal_error(None);
            changes.changed().await;
            continue;
        };
        let due = own.not_before + own.lifetime().mul_f64(share);
        if SystemTime::now() < due
            && let Some(pause) = check_and_report(&tls, url.clone(), &mut failing_since).await
        {
            let early = due.duration_since(SystemTime::now()).unwrap_or_default();
            retry = RETRY_MIN;
            let _ = tokio::time::timeout(early.min(pause), changes.changed()).await;
            if tls.ca_certificates().len() > 1 {
                // The control API may learn of a step of the rotation after this process.
                tokio::time::sleep(RETRY_MIN).await;
            }
            continue;
        }
        let (renewing, control) = (tls.clone(), url.clone());
        match workers::run_blocking(move || renew(&renewing, &control)).await {
            Ok(new) => {
                tls.set_renewal_error(None);
                info!(certificate = %new.identity, "certificate renewed");
            }
            Err(error) => {
                let retry_in = HumanDuration::new(retry);
                warn!(url, %error, %retry_in, "cannot renew the certificate");
                tls.set_renewal_error(Some(format!("{url}: {error}")));
            }
        }
        // A success pauses too. With a wrong clock, the new certificate is due at once.
        tokio::time::sleep(RETRY_MIN).await;
        let _ = tokio::time::timeout(retry - RETRY_MIN, changes.changed()).await;
        retry = next_retry(retry, own.lifetime());
    }
}

/// Returns the time until the next check, or `None` if a renewal is ordered.
async fn check_and_report(
    tls: &Tls,
    url: String,
    failing_since: &mut Option<Instant>,
) -> Option<Duration> {
    let (checking, control, started_at) = (tls.clone(), url.clone(), Instant::now());
    let error = match workers::run_blocking(move || check(&checking, &control)).await {
        Ok(true) => return None,
        Ok(false) => {
            *failing_since = None;
            tls.set_renewal_error(None);
            return Some(CHECK_INTERVAL);
        }
        Err(error) => error,
    };
    let failing_for = failing_since.get_or_insert(started_at).elapsed();
    let text = Some(format!("{url}: {error}"));
    if failing_for >= CHECK_GRACE && text != tls.renewal_error() {
        warn!(url, %error, "the renewal of the certificate would fail");
        tls.set_renewal_error(text);
    }
    Some((failing_for / 4).clamp(RETRY_MIN, CHECK_INTERVAL))
}

/// Fails as [`renew`] would, but changes nothing. Returns whether it is ordered. This blocks.
fn check(tls: &Tls, control: &str) -> Result<bool, RenewalError> {
    check_writable(tls)?;
    match ask(tls, control, None) {
        // An earlier release knows no check. It has at least accepted the connection.
        Err(RenewalError::Refused { status: 405, .. }) => Ok(false),
        answer => Ok(answer?.is_due),
    }
}

fn next_retry(retry: Duration, lifetime: Duration) -> Duration {
    (retry * 2).min(lifetime / 3 / ATTEMPTS_MIN).clamp(RETRY_MIN, RETRY_MAX)
}

/// Replaces the key and the certificate in the directory of `tls`. This blocks.
fn renew(tls: &Tls, control: &str) -> Result<Certificate, RenewalError> {
    check_writable(tls)?;
    let request = RenewalRequest::stored_in(tls.dir())?;
    let pem = ask(tls, control, Some(&request))?.certificate;
    // A running process would ignore an unusable certificate, but it could not start with it.
    let new = tls.check_renewed(&pem).map_err(RenewalError::Unusable)?;
    if new.identity.role.may_attach() {
        request.install_client(tls.dir(), &pem)?;
    } else {
        request.install(tls.dir(), &pem)?;
    }
    tls.reload();
    Ok(new)
}

/// Renews the certificate of a client that has joined, at the URL `control`. This blocks.
pub fn renew_client(tls: &Tls, control: &str) -> Result<(), String> {
    renew(tls, control).map(drop).map_err(|error| error.to_string())
}

/// The CA records each certificate, so ask only for one that can be stored.
fn check_writable(tls: &Tls) -> Result<(), RenewalError> {
    rustix::fs::access(tls.dir(), Access::WRITE_OK)
        .map_err(|cause| RenewalError::ReadOnly { dir: tls.dir().to_owned(), cause })
}

struct Answer {
    /// In PEM format. Empty after a check.
    certificate: String,
    is_due: bool,
}

/// Without a request, it only checks.
fn ask(tls: &Tls, control: &str, request: Option<&RenewalRequest>) -> Result<Answer, RenewalError> {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .max_redirects_will_error(false)
        .proxy(None)
        .timeout_global(Some(REQUEST_TIMEOUT))
        .build();
    let unanswered = |error: ureq::Error| {
        let refusal = client::refusal(&error);
        RenewalError::Unanswered(refusal.map_or_else(|| error.to_string(), |it| it.to_string()))
    };
    let agent = client::agent(config, tls.clone());
    let url = format!("{}{RENEWAL_PATH}", control.trim_end_matches('/'));
    let response = match request.map(|request| json!({"request": request.pem()})) {
        Some(body) => agent.post(url).content_type("application/json").send(body.to_string()),
        None => agent.get(url).call(),
    };
    let mut response = response.map_err(unanswered)?;
    let body = response.body_mut().with_config().limit(ANSWER_BYTES_MAX).read_to_vec();
    let answer: Value = serde_json::from_slice(&body.map_err(unanswered)?).unwrap_or_default();
    let is_due = response.headers().contains_key(RENEWAL_DUE);
    match answer["certificate"].as_str() {
        Some(pem) if response.status().is_success() => {
            Ok(Answer { certificate: pem.to_owned(), is_due })
        }
        None if request.is_none() && response.status() == 204 => {
            Ok(Answer { certificate: String::new(), is_due })
        }
        _ => {
            let detail = answer["detail"].as_str().unwrap_or("this is no control API");
            let detail = detail.chars().take(DETAIL_CHARS_MAX).collect();
            Err(RenewalError::Refused { status: response.status().as_u16(), detail })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_slow_down_but_fit_into_the_lifetime() {
        let slowest = |lifetime_s| {
            let lifetime = Duration::from_secs(lifetime_s);
            (0..40).fold(RETRY_MIN, |retry, _| next_retry(retry, lifetime)).as_secs()
        };
        assert_eq!([0, 600, 24 * 3600, 400 * 24 * 3600].map(slowest), [1, 10, 1440, 3600]);
    }
}
