//! One connection to a mail server. `lettre` reads at most 100 kB of each reply.

use std::error::Error as _;
use std::time::Duration;

use lettre::Address;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, CertificateStore, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::{ClientId, MailBodyParameter, MailParameter};
use lettre::transport::smtp::{Error, SMTP_PORT, SUBMISSIONS_PORT};
use reqwest::Url;
use tokio::time::timeout;

use super::{
    CONNECT_TIMEOUT, Destination, decode, has_login, host, is_loopback, root_cause, untrusted,
};
use crate::send_error::{Reach, SendError};

/// The times of RFC 5321, section 4.5.3.2. Servers stall on purpose, or check the mail first.
const STEP_TIMEOUT: Duration = Duration::from_mins(5);
const CONFIRMATION_TIMEOUT: Duration = Duration::from_mins(10);

/// The result is known by then.
const QUIT_TIMEOUT: Duration = Duration::from_secs(2);

const START_MAIL_INPUT: u16 = 354;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encryption {
    FromTheStart,
    Required,
    /// For a password that stays on this machine.
    IfOffered,
    /// Plain text would do, so a check of the certificate would protect nothing.
    Unverified,
}

impl Encryption {
    fn of(url: &Url, has_certificates: bool) -> Self {
        match url.scheme() {
            "smtps" => Self::FromTheStart,
            _ if has_certificates || (has_login(url) && !is_loopback(url)) => Self::Required,
            _ if has_login(url) => Self::IfOffered,
            _ => Self::Unverified,
        }
    }
}

pub(super) struct Session(AsyncSmtpConnection);

impl Session {
    /// Connects, greets as `own_name`, and logs in.
    pub(super) async fn open(to: &Destination, own_name: String) -> Result<Self, SendError> {
        let (url, name) = (&to.url, ClientId::Domain(own_name));
        let encryption = Encryption::of(url, !to.certificates.is_empty());
        let tls = accepting_any_certificate(url).map_err(|error| explain(&error))?;
        let wrapper = (encryption == Encryption::FromTheStart).then(|| tls.clone());
        let mut connection = connect(url, &name, wrapper).await?;
        if connection.can_starttls() || encryption == Encryption::Required {
            match step(connection.starttls(tls, &name)).await {
                Err(_) if encryption == Encryption::Unverified => {
                    // A server may allow each client only one connection.
                    drop(connection);
                    return connect(url, &name, None).await.map(Self);
                }
                result => result?,
            }
        }
        if connection.is_encrypted() && encryption != Encryption::Unverified {
            let chain = connection.certificate_chain().map_err(|error| explain(&error))?;
            to.trust().await?.check(&chain, host(url)).map_err(|why| untrusted(&why))?;
        }
        if let Some(password) = url.password() {
            let login = Credentials::new(decode(url.username()), decode(password));
            step(connection.auth(DEFAULT_MECHANISMS, &login)).await?;
        }
        Ok(Self(connection))
    }

    /// Only international addresses make a mail that is not ASCII.
    pub(super) async fn begin(&mut self, from: &Address, is_ascii: bool) -> Result<(), SendError> {
        let international =
            [MailParameter::SmtpUtfEight, MailParameter::Body(MailBodyParameter::EightBitMime)];
        let parameters = if is_ascii { Vec::new() } else { international.into() };
        step(self.0.command(Mail::new(Some(from.clone()), parameters))).await.map(drop)
    }

    /// Returns the server's refusal, if it refuses this recipient.
    pub(super) async fn add_recipient(&mut self, to: &Address) -> Result<Option<Error>, SendError> {
        step(async {
            match self.0.command(Rcpt::new(to.clone(), Vec::new())).await {
                Err(refusal) if refusal.status().is_some() => Ok(Some(refusal)),
                result => result.map(|_| None),
            }
        })
        .await
    }

    pub(super) async fn send(&mut self, mail: &[u8]) -> Result<(), SendError> {
        if !step(self.0.command(Data)).await?.has_code(START_MAIL_INPUT) {
            return Err(NO_SMTP.to_owned().into());
        }
        match timeout(CONFIRMATION_TIMEOUT, self.0.message(mail)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(refusal)) if refusal.status().is_some() => Err(explain(&refusal)),
            Ok(Err(_)) | Err(_) => {
                let cause = "the mail was sent, but the server has not confirmed it".to_owned();
                Err(SendError::from(cause).reaching(Reach::Unknown))
            }
        }
    }

    pub(super) async fn close(mut self) {
        let _ = timeout(QUIT_TIMEOUT, self.0.abort()).await;
    }
}

/// `lettre` cannot pin a certificate. So [`Session::open`] checks it, before any secret is sent.
fn accepting_any_certificate(url: &Url) -> Result<TlsParameters, Error> {
    TlsParameters::builder(host(url).to_owned())
        .certificate_store(CertificateStore::None)
        .dangerous_accept_invalid_certs(true)
        .dangerous_accept_invalid_hostnames(true)
        .build()
}

async fn connect(
    url: &Url,
    name: &ClientId,
    tls: Option<TlsParameters>,
) -> Result<AsyncSmtpConnection, SendError> {
    let usual_port = if tls.is_some() { SUBMISSIONS_PORT } else { SMTP_PORT };
    let server = (host(url), url.port().unwrap_or(usual_port));
    step(AsyncSmtpConnection::connect_tokio1(server, Some(CONNECT_TIMEOUT), name, tls, None)).await
}

async fn step<T>(exchange: impl Future<Output = Result<T, Error>>) -> Result<T, SendError> {
    let late = |_| format!("the server has not answered within {} s", STEP_TIMEOUT.as_secs());
    timeout(STEP_TIMEOUT, exchange).await.map_err(late)?.map_err(|error| explain(&error))
}

const NO_SMTP: &str = "the server does not answer with SMTP: check the scheme and port";

/// The texts of `lettre` for refusals and invalid replies quote the server.
pub(super) fn explain(error: &Error) -> SendError {
    let Some(code) = error.status() else {
        if error.is_response() {
            return NO_SMTP.to_owned().into();
        }
        return format!("cannot send to the server: {}", root_cause(error)).into();
    };
    let advice = match code.to_string().as_str() {
        "530" => ": it wants a password or TLS",
        "534" | "535" => ": check the user and the password",
        _ => "",
    };
    let cause = format!("the server refuses the mail with code {code}{advice}");
    SendError { answer: error.source().map(ToString::to_string), ..cause.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_leaves_the_machine_only_with_tls() {
        let of = |url: &str| Encryption::of(&url.parse().unwrap(), false);
        assert_eq!(of("smtp://me:word@mail.invalid"), Encryption::Required);
        assert_eq!(of("smtps://me:word@mail.invalid"), Encryption::FromTheStart);
        assert_eq!(of("smtp://me:word@[::1]"), Encryption::IfOffered);
        assert_eq!(of("smtp://mail.invalid"), Encryption::Unverified);
    }
}
