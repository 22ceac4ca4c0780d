//! When the certificates of a directory end, and from when that deserves a warning.

use std::time::{Duration, SystemTime};

use crate::files::{CA_CERT, HTTP_CERT, SERVER_CERT};
use crate::limits::{MANUAL_WARNING_TIME_MIN, WARNING_TIME_MAX};
use crate::{Certificate, Tls};

/// The end of one certificate in the directory of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expiry {
    file: &'static str,
    /// Whether this is the certificate of a root CA or an intermediate CA.
    pub is_ca: bool,
    pub not_after: SystemTime,
    /// Whether the end is near or has passed.
    is_due: bool,
    pub(crate) seconds_left: i64,
}

/// How long before its end a certificate with this lifetime causes warnings. Processes renew when a
/// third is left, so a renewal that works causes none.
#[must_use]
pub fn warning_time(lifetime: Duration) -> Duration {
    (lifetime / 4).min(WARNING_TIME_MAX)
}

impl Tls {
    /// The ends of all certificates in effect, the earliest first.
    pub(crate) fn expiries(&self) -> Vec<Expiry> {
        let (loaded, mut all) = (self.loaded(), Vec::new());
        for (file, chain) in [(SERVER_CERT, &loaded.own), (HTTP_CERT, &loaded.http)] {
            let Some(chain) = chain else { continue };
            all.push(Expiry::of(&chain.certificate, file, false));
            all.extend(chain.intermediates.iter().map(|ca| Expiry::of(ca, file, true)));
        }
        all.extend(loaded.authorities.certificates.iter().map(|ca| Expiry::of(ca, CA_CERT, true)));
        all.sort_by_key(|expiry| expiry.not_after);
        all
    }

    /// Each file that can hold certificates, with its earliest end that deserves a warning.
    #[must_use]
    pub fn expiring(&self) -> [(&'static str, Option<Expiry>); 3] {
        let all = self.expiries();
        [SERVER_CERT, HTTP_CERT, CA_CERT]
            .map(|file| (file, all.iter().find(|it| it.is_due && it.file == file).copied()))
    }
}

impl Expiry {
    fn of(certificate: &Certificate, file: &'static str, is_ca: bool) -> Self {
        let mut early = warning_time(certificate.lifetime());
        if is_ca || file != SERVER_CERT {
            early = early.max(MANUAL_WARNING_TIME_MIN);
        }
        let (not_after, seconds_left) = (certificate.not_after, certificate.seconds_left());
        Self { file, is_ca, not_after, is_due: SystemTime::now() + early > not_after, seconds_left }
    }
}
