//! Why a TLS connection failed, in words for a log line.

use std::{fmt, io};

use rustls::{AlertDescription, CertificateError, Error};

use crate::Identity;
use crate::identity::INTERNAL_DOMAIN;

/// A handshake failed, or a connection ended because of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub reason: Reason,
    /// Whether the peer refused this side's certificate. Otherwise this side refused the peer.
    pub by_peer: bool,
    /// Whom the peer's certificate names. Nobody may have verified this, so use it only for logs.
    pub peer: Option<Identity>,
    /// The underlying error, if `reason` says too little.
    pub(crate) detail: Option<String>,
}

/// The kind of a [`Refusal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Reason {
    ForeignCa,
    Expired,
    NotYetValid,
    Revoked,
    NoCertificate,
    /// The certificate's role may not use this port.
    NoRights,
    /// The server's certificate lacks the name that the client asked for.
    WrongName,
    /// Any other defect of a certificate.
    BadCertificate,
    /// The peer sent bytes that are not TLS.
    NotTls,
    /// The sides share no version, cipher or protocol, or the peer broke the rules of TLS.
    Protocol,
    /// The connection ended during the handshake.
    Closed,
}

impl Reason {
    /// One word for metric labels and log fields.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::ForeignCa => "foreign_ca",
            Self::Expired => "expired",
            Self::NotYetValid => "not_yet_valid",
            Self::Revoked => "revoked",
            Self::NoCertificate => "no_certificate",
            Self::NoRights => "no_rights",
            Self::WrongName => "wrong_name",
            Self::BadCertificate => "bad_certificate",
            Self::NotTls => "not_tls",
            Self::Protocol => "protocol",
            Self::Closed => "closed",
        }
    }

    fn of_certificate(error: &CertificateError) -> Self {
        use CertificateError as E;
        match error {
            // A foreign CA with the same name as a trusted one shows as a bad signature.
            E::UnknownIssuer | E::BadSignature => Self::ForeignCa,
            E::Expired | E::ExpiredContext { .. } => Self::Expired,
            E::NotValidYet | E::NotValidYetContext { .. } => Self::NotYetValid,
            E::Revoked => Self::Revoked,
            E::ApplicationVerificationFailure => Self::NoRights,
            E::NotValidForName | E::NotValidForNameContext { .. } => Self::WrongName,
            _ => Self::BadCertificate,
        }
    }

    fn of_alert(alert: AlertDescription) -> Option<Self> {
        use AlertDescription as A;
        Some(match alert {
            A::UnknownCA | A::DecryptError => Self::ForeignCa,
            A::CertificateExpired => Self::Expired,
            A::CertificateRevoked => Self::Revoked,
            A::CertificateRequired => Self::NoCertificate,
            A::AccessDenied => Self::NoRights,
            A::BadCertificate | A::UnsupportedCertificate | A::CertificateUnknown => {
                Self::BadCertificate
            }
            _ => return None,
        })
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ForeignCa => {
                "the certificate is from a foreign CA, or its chain lacks an intermediate \
                 certificate; compare its issuer with ca-cert.pem"
            }
            Self::Expired => {
                "the certificate has expired; use `nbdctl invite` or `nbdctl ca renew`"
            }
            Self::NotYetValid => {
                "the certificate is not valid yet; check the clocks, and if they are right, use \
                 `nbdctl ca renew`"
            }
            Self::Revoked => "the certificate is revoked; use `nbdctl invite` or `nbdctl ca issue`",
            Self::NoCertificate => {
                "no certificate was presented; use `nbdctl invite` or `nbdctl ca issue`"
            }
            Self::NoRights => "the certificate has no rights here; check its role",
            Self::WrongName => "the certificate is for another name",
            Self::BadCertificate => "the certificate is not acceptable",
            Self::NotTls => "the peer does not speak TLS",
            Self::Protocol => "the TLS protocol failed",
            Self::Closed => "the connection ended during the TLS handshake",
        })
    }
}

impl Refusal {
    /// The refusal behind an error of a stream. With TLS 1.3, a client's handshake ends before the
    /// server has checked the client's certificate, so the first read reports that refusal.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<Self> {
        let inner = error.get_ref()?;
        let wrapped = || inner.downcast_ref::<Error>().map(Self::from_rustls);
        inner.downcast_ref::<Self>().cloned().or_else(wrapped)
    }

    pub(crate) fn with_detail(reason: Reason, detail: &dyn fmt::Display) -> Self {
        Self { detail: Some(detail.to_string()), ..reason.into() }
    }

    pub(crate) fn from_io(error: &io::Error) -> Self {
        Self::of(error).unwrap_or_else(|| Self::with_detail(Reason::Closed, error))
    }

    pub(crate) fn from_rustls(error: &Error) -> Self {
        match error {
            Error::InvalidCertificate(CertificateError::NotValidForNameContext {
                expected,
                presented,
            }) => {
                Self::with_detail(Reason::WrongName, &missing_name(&expected.to_str(), presented))
            }
            Error::InvalidCertificate(CertificateError::NotValidYetContext {
                time,
                not_before,
            }) => {
                let minutes = not_before.as_secs().saturating_sub(time.as_secs()).div_ceil(60);
                let detail = format!("it begins in {minutes} min by this clock");
                Self::with_detail(Reason::NotYetValid, &detail)
            }
            Error::InvalidCertificate(defect) => match Reason::of_certificate(defect) {
                reason @ (Reason::WrongName | Reason::BadCertificate) => {
                    Self::with_detail(reason, defect)
                }
                reason => reason.into(),
            },
            Error::NoCertificatesPresented => Reason::NoCertificate.into(),
            Error::AlertReceived(alert) => match Reason::of_alert(*alert) {
                Some(reason) => Self { by_peer: true, ..reason.into() },
                None => Self::with_detail(Reason::Protocol, error),
            },
            Error::InvalidMessage(
                rustls::InvalidMessage::InvalidContentType
                | rustls::InvalidMessage::UnknownProtocolVersion,
            ) => Reason::NotTls.into(),
            _ => Self::with_detail(Reason::Protocol, error),
        }
    }
}

/// Lists only names of the expected kind, because logs and replies shorten a long message.
fn missing_name(expected: &str, presented: &[String]) -> String {
    // rustls formats each name as `DnsName("a")` or `IpAddress(::1)`.
    let names =
        presented.iter().filter_map(|it| Some(it.split_once('(')?.1.trim_matches(['"', ')'])));
    let is_internal = expected.ends_with(INTERNAL_DOMAIN);
    let alike = Vec::from_iter(names.filter(|it| it.ends_with(INTERNAL_DOMAIN) == is_internal));
    match alike.as_slice() {
        [] => format!("it lacks {expected}"),
        _ => format!("it lacks {expected}, and has {}", alike.join(", ")),
    }
}

impl From<Reason> for Refusal {
    fn from(reason: Reason) -> Self {
        Self { reason, by_peer: false, peer: None, detail: None }
    }
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> Self {
        let kind = match refusal.reason {
            Reason::Closed => io::ErrorKind::ConnectionAborted,
            Reason::NotTls | Reason::Protocol => io::ErrorKind::InvalidData,
            _ => io::ErrorKind::PermissionDenied,
        };
        Self::new(kind, refusal)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.peer {
            _ if self.by_peer => f.write_str("the peer refused this side's certificate: ")?,
            Some(peer) => write!(f, "peer {peer}: ")?,
            None => {}
        }
        self.reason.fmt(f)?;
        self.detail.as_ref().map_or(Ok(()), |detail| write!(f, ": {detail}"))
    }
}

impl std::error::Error for Refusal {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_way_to_a_new_certificate_fits_both_kinds_of_cluster() {
        for reason in [Reason::Expired, Reason::Revoked, Reason::NoCertificate] {
            let text = reason.to_string();
            assert!(text.contains("nbdctl invite") && text.contains("nbdctl ca "), "{text}");
        }
    }
}
