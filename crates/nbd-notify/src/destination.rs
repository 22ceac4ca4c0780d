//! Checks the settings of a receiver, and sends to it. No error quotes its URL or its answer.

mod mail;
pub(crate) mod webhook;

use std::error::Error;
use std::net::IpAddr;
use std::time::Duration;

use nbd_api::receiver::{AddReceiver, ReceiverFormat};
use nbd_api::text::clipped;
use reqwest::Url;

use self::mail::Mail;
use crate::message::Message;

pub(crate) const ERROR_BYTES_MAX: usize = 250;

/// The time for a whole delivery.
const TIMEOUT: Duration = Duration::from_secs(15);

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

/// Why a message has not reached everybody.
#[derive(Debug)]
pub struct SendError {
    /// For people.
    pub cause: String,
    /// Some recipients of a mail have got it.
    pub is_partial: bool,
}

impl From<String> for SendError {
    fn from(cause: String) -> Self {
        Self { cause, is_partial: false }
    }
}

/// Where messages go. It has secrets, and therefore no `Debug`.
pub struct Destination {
    url: Url,
    format: ReceiverFormat,
    mail: Option<Mail>,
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
        Ok(Self { url, format, mail })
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

    /// Makes one attempt.
    pub async fn send(
        &self,
        cluster: &str,
        message: &Message,
        find_proxy: FindProxy,
    ) -> Result<(), SendError> {
        nbd_tls::install_default_provider();
        let attempt = async {
            if let Some(mail) = &self.mail {
                return mail.send(&self.url, cluster, message).await;
            }
            let content = webhook::content(self.format, cluster, message);
            webhook::post(&self.url, content, find_proxy).await.map_err(SendError::from)
        };
        let result = tokio::time::timeout(TIMEOUT, Box::pin(attempt)).await.unwrap_or_else(|_| {
            Err(format!("the server has not answered within {} s", TIMEOUT.as_secs()).into())
        });
        // An error of TLS can quote all names of a certificate.
        result.map_err(|error| SendError { cause: clipped(&error.cause, ERROR_BYTES_MAX), ..error })
    }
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

/// Runs `build` on another thread, because it reads the system's CAs from the disk.
async fn set_up_tls<T: Send + 'static, E: Error + Send + 'static>(
    build: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, String> {
    let built = tokio::task::spawn_blocking(build).await.map_err(|error| error.to_string())?;
    built.map_err(|error| format!("cannot set up TLS: {}", root_cause(&error)))
}
