//! Checks the settings of a receiver, and sends to it. No error quotes its URL.

mod mail;
mod smtp;
pub(crate) mod webhook;

use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use nbd_api::receiver::{AddReceiver, ReceiverFormat};
use nbd_api::text::clipped;
use nbd_tls::{Certificate, OutsideTrust};
use percent_encoding::percent_decode_str;
use reqwest::Url;

use self::mail::Mail;
use crate::message::Message;
use crate::send_error::{CAUSE_BYTES_MAX, SendError};

const ANSWER_BYTES_MAX: usize = 200;

/// A shorter part of a URL is no secret, and would match ordinary words.
const SECRET_BYTES_MIN: usize = 4;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the web proxy for a URL, or the mistake in the proxy's settings.
pub type FindProxy = fn(&Url) -> Result<Option<Url>, String>;

/// A mistake in a field of [`AddReceiver`].
#[derive(Debug, thiserror::Error)]
#[error("{field}: {detail}")]
pub struct InvalidReceiver {
    pub field: &'static str,
    pub detail: String,
}

fn invalid(field: &'static str, detail: impl Into<String>) -> InvalidReceiver {
    InvalidReceiver { field, detail: detail.into() }
}

/// Where messages go. It has secrets, and therefore no `Debug`.
pub struct Destination {
    url: Url,
    format: ReceiverFormat,
    mail: Option<Mail>,
    /// Trusted besides the system's CAs.
    certificates: Vec<Certificate>,
    is_heartbeat: bool,
}

impl Destination {
    pub fn new(settings: &AddReceiver) -> Result<Self, InvalidReceiver> {
        let url = parse_url(&settings.url.0)?;
        let is_mail = url.scheme().starts_with("smtp");
        let usual = if is_mail { ReceiverFormat::Mail } else { ReceiverFormat::Json };
        let format = settings.format.unwrap_or(usual);
        if is_mail != (format == ReceiverFormat::Mail) {
            let detail = format!("{} cannot be sent to {}://", format.as_str(), url.scheme());
            return Err(invalid("format", detail));
        }
        if !is_mail && (!settings.to.is_empty() || settings.from.is_some()) {
            return Err(invalid("url", "must begin with smtp:// or smtps:// for mail addresses"));
        }
        if url.scheme() == "http" && has_login(&url) && !is_loopback(&url) {
            return Err(invalid("url", "would send its password in plain text: use https://"));
        }
        if format == ReceiverFormat::Ntfy && url.path() == "/" {
            return Err(invalid("url", "needs a topic, as in https://ntfy.sh/TOPIC"));
        }
        let mail = is_mail.then(|| Mail::new(&url, settings)).transpose()?;
        let certificates = settings.ca_certificates.as_deref().map(|text| certificates(&url, text));
        let certificates = certificates.transpose()?.unwrap_or_default();
        let is_heartbeat = settings.heartbeat_seconds.is_some();
        Ok(Self { url, format, mail, certificates, is_heartbeat })
    }

    #[must_use]
    pub const fn format(&self) -> ReceiverFormat {
        self.format
    }

    /// The scheme, host and port, which are no secret.
    #[must_use]
    pub fn server(&self) -> String {
        server(&self.url)
    }

    /// Makes one attempt, which can take minutes. `sender` names this machine.
    pub async fn send(
        &self,
        cluster: &str,
        sender: &str,
        message: &Message,
        find_proxy: FindProxy,
    ) -> Result<(), SendError> {
        nbd_tls::install_default_provider();
        let result = match &self.mail {
            Some(mail) => Box::pin(mail.send(self, cluster, message)).await,
            None => {
                let content = webhook::content(self.format, cluster, sender, message);
                Box::pin(webhook::send(self, content, message.kind, find_proxy)).await
            }
        };
        result.map_err(|error| SendError {
            // An error of TLS can quote all names of a certificate.
            cause: clipped(&error.cause, CAUSE_BYTES_MAX),
            answer: error.answer.as_deref().and_then(|answer| self.clean(answer)),
            ..error
        })
    }

    /// The first line of a server's answer. Many servers repeat the request, which has secrets.
    fn clean(&self, answer: &str) -> Option<String> {
        let (answer, url) = (answer.trim(), &self.url);
        // The first line of indented JSON says nothing.
        let line = if answer.starts_with('{') { answer } else { answer.lines().next()? };
        let mut line = Vec::from_iter(line.split_whitespace()).join(" ");
        let secrets = [Some(url.path().trim_start_matches('/')), url.query(), url.password()];
        for secret in secrets.into_iter().flatten().filter(|it| it.len() >= SECRET_BYTES_MIN) {
            line = line.replace(secret, "***").replace(&decode(secret), "***");
        }
        Some(clipped(&line, ANSWER_BYTES_MAX))
    }

    async fn trust(&self) -> Result<Arc<OutsideTrust>, String> {
        let given = self.certificates.clone();
        let loaded = tokio::task::spawn_blocking(|| OutsideTrust::load(given)).await;
        loaded.map_err(|error| error.to_string())
    }
}

fn certificates(url: &Url, text: &str) -> Result<Vec<Certificate>, InvalidReceiver> {
    if url.scheme() == "http" {
        return Err(invalid("ca_certificates", "http:// checks no certificate: use https://"));
    }
    OutsideTrust::parse(text)
        .ok_or_else(|| invalid("ca_certificates", "must be certificates in PEM"))
}

/// The remedy comes first, because the end of a long cause is cut off.
fn untrusted(why: &str) -> String {
    format!(
        "the server's certificate is not trusted: add the receiver anew, with this certificate or \
         its CA in --ca-file ({why})"
    )
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn parse_url(text: &str) -> Result<Url, InvalidReceiver> {
    // The parser would drop line breaks without a word.
    if text.contains(|it: char| it.is_whitespace() || it.is_control()) {
        return Err(invalid("url", "must not contain spaces or line breaks"));
    }
    let scheme = text.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
    if !matches!(scheme.as_deref(), Some("http" | "https" | "smtp" | "smtps")) {
        return Err(invalid("url", "must begin with https://, http://, smtp:// or smtps://"));
    }
    match Url::parse(text) {
        Ok(url) if host(&url).is_empty() => Err(invalid("url", "has no host")),
        Ok(url) => Ok(url),
        Err(error) => Err(invalid("url", format!("is no valid URL: {error}"))),
    }
}

fn server(url: &Url) -> String {
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}://{}{port}", url.scheme(), url.host_str().unwrap_or_default())
}

fn host(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}

fn is_loopback(url: &Url) -> bool {
    host(url) == "localhost" || host(url).parse::<IpAddr>().is_ok_and(|it| it.is_loopback())
}

fn has_login(url: &Url) -> bool {
    !url.username().is_empty() || url.password().is_some()
}

fn root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
