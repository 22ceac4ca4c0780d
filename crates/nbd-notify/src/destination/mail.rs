//! Sends a message over SMTP. `lettre` reads at most 100 kB of each reply.

use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Tls, TlsParameters};
use lettre::transport::smtp::{AsyncSmtpTransportBuilder, Error, SMTP_PORT, SUBMISSIONS_PORT};
use lettre::{Address, AsyncSmtpTransport, AsyncTransport as _, Tokio1Executor};
use nbd_api::receiver::AddReceiver;
use percent_encoding::percent_decode_str;
use reqwest::Url;

use super::{
    InvalidReceiver, SendError, has_login, host, invalid, is_loopback, root_cause, set_up_tls,
};
use crate::message::Message;

pub(super) struct Mail {
    from: Address,
    to: Vec<Address>,
}

impl Mail {
    pub(super) fn new(url: &Url, settings: &AddReceiver) -> Result<Self, InvalidReceiver> {
        if url.path().len() > 1 || url.query().is_some() || url.fragment().is_some() {
            let detail =
                "must end with the host or port; in a password, write / ? # as %2F %3F %23";
            return Err(invalid("url", detail));
        }
        if url.username().is_empty() != url.password().is_none() {
            return Err(invalid("url", "needs both a user and a password, or neither"));
        }
        let to = settings.to.iter().map(|it| address("to", it)).collect::<Result<Vec<_>, _>>()?;
        let first = to.first().ok_or_else(|| invalid("to", "mail needs a recipient"))?;
        let from = match &settings.from {
            Some(from) => address("from", from)?,
            // Most servers refuse a sender that they do not know.
            None => decode(url.username()).parse().unwrap_or_else(|_| first.clone()),
        };
        Ok(Self { from, to })
    }

    pub(super) async fn send(
        &self,
        url: &Url,
        cluster: &str,
        message: &Message,
    ) -> Result<(), SendError> {
        let mail = self.compose(cluster, message)?;
        let name = host(url).to_owned();
        let parameters = set_up_tls(move || TlsParameters::new(name)).await?;
        let mut server = server(url).tls(encryption(url, parameters));
        let mut result = transmit(server.clone(), &mail).await;
        // A machine's own mail server often offers STARTTLS with a certificate that nobody trusts.
        let needs_no_tls = url.scheme() == "smtp" && is_loopback(url) && !has_login(url);
        if needs_no_tls && result.as_ref().is_err_and(|error| error.status().is_none()) {
            server = server.tls(Tls::None);
            result = transmit(server.clone(), &mail).await;
        }
        let Err(error) = result else { return Ok(()) };
        // This option hides refusals, so the first attempt goes without it.
        if let Some(code) = error.status().filter(|_| self.to.len() > 1)
            && transmit(server.allow_partial_recipients(true), &mail).await.is_ok()
        {
            let cause = format!("the server refuses some of the recipients with code {code}");
            return Err(SendError { cause, is_partial: true });
        }
        Err(explain(&error).into())
    }

    fn compose(&self, cluster: &str, message: &Message) -> Result<lettre::Message, String> {
        let mut mail = lettre::Message::builder()
            .from(Mailbox::new(Some("Cinderblock".to_owned()), self.from.clone()))
            .subject(message.title(cluster))
            .message_id(None)
            .header(ContentType::TEXT_PLAIN);
        for address in &self.to {
            mail = mail.to(Mailbox::new(None, address.clone()));
        }
        mail.body(message.text(cluster)).map_err(|error| format!("cannot write the mail: {error}"))
    }
}

fn address(field: &'static str, text: &str) -> Result<Address, InvalidReceiver> {
    let address = text.parse().ok().filter(|_| !text.contains(char::is_control));
    address.ok_or_else(|| invalid(field, format!("{text:?} is no address like ops@example.com")))
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn encryption(url: &Url, parameters: TlsParameters) -> Tls {
    match url.scheme() {
        "smtps" => Tls::Wrapper(parameters),
        _ if has_login(url) && !is_loopback(url) => Tls::Required(parameters),
        _ => Tls::Opportunistic(parameters),
    }
}

fn server(url: &Url) -> AsyncSmtpTransportBuilder {
    let usual_port = if url.scheme() == "smtps" { SUBMISSIONS_PORT } else { SMTP_PORT };
    let mut builder = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(host(url))
        .port(url.port().unwrap_or(usual_port));
    if let Some(password) = url.password() {
        builder = builder.credentials(Credentials::new(decode(url.username()), decode(password)));
    }
    builder
}

async fn transmit(server: AsyncSmtpTransportBuilder, mail: &lettre::Message) -> Result<(), Error> {
    server.build::<Tokio1Executor>().send(mail.clone()).await.map(drop)
}

/// The texts of `lettre` for refusals and invalid replies quote the server.
fn explain(error: &Error) -> String {
    let Some(code) = error.status() else {
        if error.is_response() {
            return "the server does not answer with SMTP: check the scheme and port".to_owned();
        }
        return format!("cannot send to the server: {}", root_cause(error));
    };
    let advice = match code.to_string().as_str() {
        "530" => "it wants a password, or TLS with a certificate that this machine trusts",
        "534" | "535" => "check the user and the password",
        _ if error.is_transient() => "it cannot take mail now",
        _ => "check the sender and the recipients",
    };
    format!("the server refuses the mail with code {code}: {advice}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_leaves_the_machine_only_with_tls() {
        let parameters = TlsParameters::new("mail.invalid".to_owned()).unwrap();
        let of = |url: &str| encryption(&url.parse().unwrap(), parameters.clone());
        assert!(matches!(of("smtp://me:word@mail.invalid"), Tls::Required(_)));
        assert!(matches!(of("smtps://me:word@mail.invalid"), Tls::Wrapper(_)));
        assert!(matches!(of("smtp://me:word@[::1]"), Tls::Opportunistic(_)));
    }
}
