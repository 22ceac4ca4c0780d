//! Writes a message as a mail, and hands it to the server for each recipient.

use std::hash::{BuildHasher as _, RandomState};

use lettre::Address;
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use nbd_api::Timestamp;
use nbd_api::receiver::AddReceiver;
use reqwest::Url;

use super::smtp::{Session, explain};
use super::{Destination, InvalidReceiver, decode, invalid};
use crate::message::Message;
use crate::send_error::{Reach, Recipients, SendError};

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
        destination: &Destination,
        cluster: &str,
        message: &Message,
    ) -> Result<(), SendError> {
        let name = own_name(&rustix::system::uname().nodename().to_string_lossy(), &self.from);
        let mail = self.compose(cluster, message, &name)?.formatted();
        let mut session = Session::open(destination, name).await?;
        let result = self.transmit(&mut session, &mail, message.only_to).await;
        session.close().await;
        result
    }

    async fn transmit(
        &self,
        session: &mut Session,
        mail: &[u8],
        only_to: Option<Recipients>,
    ) -> Result<(), SendError> {
        session.begin(&self.from, mail.is_ascii()).await?;
        let is_wanted =
            |(position, _): &(usize, _)| only_to.is_none_or(|it| it.contains(*position));
        let (mut is_accepted, mut deferred, mut refusals) = (false, Recipients::default(), vec![]);
        for (position, address) in self.to.iter().enumerate().filter(is_wanted) {
            let Some(refusal) = session.add_recipient(address).await? else {
                is_accepted = true;
                continue;
            };
            if refusal.is_transient() {
                deferred.insert(position);
            }
            refusals.push(refusal);
        }
        if is_accepted {
            session.send(mail).await?;
        }
        let Some(worst) = refusals.iter().max_by_key(|it| it.is_permanent()) else { return Ok(()) };
        let error = explain(worst);
        let Some(code) = worst.status().filter(|_| is_accepted || only_to.is_some()) else {
            return Err(if worst.is_permanent() {
                error
            } else {
                error.reaching(Reach::NobodyYet)
            });
        };
        let cause = format!("the server refuses some of the recipients with code {code}");
        let reach = Reach::Part { deferred, is_final: worst.is_permanent() };
        Err(SendError { cause, reach, ..error })
    }

    fn compose(
        &self,
        cluster: &str,
        message: &Message,
        own_name: &str,
    ) -> Result<lettre::Message, String> {
        let now = Timestamp::now();
        let id = format!("<{}.{:x}@{own_name}>", now.as_second(), RandomState::new().hash_one(now));
        let mut mail = lettre::Message::builder()
            .from(Mailbox::new(Some("Cinderblock".to_owned()), self.from.clone()))
            .subject(message.title(cluster))
            .message_id(Some(id))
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

/// The host's full name, or else the sender's domain. Some servers refuse any other greeting.
fn own_name(host: &str, from: &Address) -> String {
    let is_label = |label: &str| {
        !label.is_empty() && label.chars().all(|it| it.is_ascii_alphanumeric() || it == '-')
    };
    let is_full = host.contains('.') && host.split('.').all(is_label);
    if is_full && !host.starts_with("localhost.") { host } else { from.domain() }.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_greeting_is_a_full_name() {
        let of = |host| own_name(host, &"ops@office.example".parse().unwrap());
        assert_eq!(of("m1.example.com"), "m1.example.com");
        for host in ["m1", "localhost.localdomain", "m_1.example", "m1."] {
            assert_eq!(of(host), "office.example");
        }
    }
}
