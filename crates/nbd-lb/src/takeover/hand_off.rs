//! The sending and the receiving side of a client hand-off.

use std::future::Future;

use nbd_front::{Adopter, Handover, Offer, OfferKind};
use nbd_service::Shutdown;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

use super::channel::{Channel, ChannelError, Kind, Message};
use super::{ANSWER_MAX, Standing};

/// The capability flags that this process sends in `Take`. An empty body means that the sender
/// accepts only sessions.
pub(crate) const ABILITIES: [u8; 1] = [TAKES_SPLICED];

/// Capability flag: the sender also accepts spliced connections.
const TAKES_SPLICED: u8 = 1;

/// The process that receives this process's clients.
#[derive(Debug)]
pub(crate) struct Successor {
    channel: Channel,
    takes_spliced: bool,
}

/// Why a hand-off ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handed {
    /// This process is shutting down.
    Stopped,
    /// The channel failed. The successor may have died.
    Lost,
    /// The successor is shutting down and has no successor of its own.
    ToldToStop,
}

impl Successor {
    /// Reads the successor's capabilities from its `Take` message.
    pub(crate) fn new(channel: Channel, take: &Message) -> Self {
        let abilities = take.body.first().copied().unwrap_or_default();
        Self { channel, takes_spliced: abilities & TAKES_SPLICED != 0 }
    }

    /// Hands off each connection that offers itself, until shutdown or until the successor is lost.
    pub(crate) async fn hand_over(mut self, handover: &Handover, shutdown: &Shutdown) -> Handed {
        let mut offers = handover.begin();
        let mut handed = 0_u64;
        let end = loop {
            let offer = tokio::select! {
                offer = offers.recv() => offer,
                news = self.channel.receive() => match news {
                    Ok(Some(Message { kind: Kind::Ending, .. })) => break Handed::ToldToStop,
                    _ => break Handed::Lost,
                },
                () = shutdown.started() => None,
            };
            let Some(offer) = offer else { break Handed::Stopped };
            // Do not cancel this exchange, or the client's owner would be unknown.
            let (became, last) = self.hand(&offer).await;
            match became {
                Became::Taken => {
                    handed += 1;
                    offer.taken();
                }
                Became::Kept => offer.kept(),
            }
            if let Some(end) = last {
                break end;
            }
        };
        self.channel.close();
        handover.end();
        offers.close();
        while let Some(offer) = offers.recv().await {
            offer.kept();
        }
        match end {
            Handed::Stopped => info!(handed, "handed over what could be"),
            Handed::Lost => {
                warn!(handed, "the other load balancer is lost: the clients that are left stay");
            }
            Handed::ToldToStop => {
                warn!(
                    handed,
                    "the other load balancer was told to stop: the clients that are left stay"
                );
            }
        }
        end
    }

    /// Offers one client to the successor. The second value is set if the hand-off cannot continue.
    async fn hand(&mut self, offer: &Offer) -> (Became, Option<Handed>) {
        let kind = match offer.kind() {
            OfferKind::Session => Kind::Session,
            OfferKind::Spliced if self.takes_spliced => Kind::Spliced,
            // Older versions do not understand `Spliced`.
            OfferKind::Spliced => return (Became::Kept, None),
        };
        let channel = &mut self.channel;
        let exchange = async {
            channel.send(kind, offer.parcel(), &offer.sockets()).await?;
            channel.receive().await
        };
        match timeout(ANSWER_MAX, exchange).await {
            Ok(Ok(Some(Message { kind: Kind::Taken, .. }))) => (Became::Taken, None),
            Ok(Ok(Some(Message { kind: Kind::Kept, .. }))) => (Became::Kept, None),
            Ok(Ok(Some(Message { kind: Kind::Ending, .. }))) => {
                let (became, _) = last_words(channel).await;
                (became, Some(Handed::ToldToStop))
            }
            _ => {
                let (became, end) = last_words(channel).await;
                (became, Some(end))
            }
        }
    }
}

/// Whether the successor accepted an offered client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Became {
    Taken,
    Kept,
}

/// Closes the channel, so that the successor can no longer take the client. The messages that have
/// already arrived decide the result.
async fn last_words(channel: &mut Channel) -> (Became, Handed) {
    channel.close();
    let (mut became, mut end) = (Became::Kept, Handed::Lost);
    while let Ok(Some(message)) = channel.receive().await {
        match message.kind {
            Kind::Taken => became = Became::Taken,
            Kind::Ending => end = Handed::ToldToStop,
            _ => {}
        }
    }
    (became, end)
}

/// Receives clients from another process until the stream ends or `stop` completes. If this process
/// stops without a successor, it sends `Ending`.
pub(crate) async fn adopt(
    mut channel: Channel,
    adopter: Adopter,
    stop: impl Future<Output = ()>,
    standing: watch::Receiver<Standing>,
) {
    tokio::pin!(stop);
    let mut adopted = 0_u64;
    let end = loop {
        let message = tokio::select! {
            () = &mut stop => {
                let is_last = *standing.borrow() != Standing::Replaced;
                if is_last {
                    // Older versions treat the unknown message as a lost successor, which is
                    // accurate enough.
                    let _ = timeout(ANSWER_MAX, channel.send(Kind::Ending, &[], &[])).await;
                }
                break Ok(());
            }
            message = channel.receive() => message,
        };
        match message {
            Ok(Some(message)) => match take_in(&channel, &adopter, message).await {
                Ok(taken) => adopted += u64::from(taken),
                Err(error) => break Err(error),
            },
            Ok(None) => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    match end {
        Ok(()) => info!(adopted, "took over all the clients there were to take"),
        Err(error) => warn!(adopted, %error, "the load balancer before this one was lost"),
    }
}

/// Adopts one client. Returns `false` if the sender must keep it.
async fn take_in(
    channel: &Channel,
    adopter: &Adopter,
    message: Message,
) -> Result<bool, ChannelError> {
    let kind = match message.kind {
        Kind::Session => OfferKind::Session,
        Kind::Spliced => OfferKind::Spliced,
        _ => return Err(ChannelError::Malformed),
    };
    match adopter.look(kind, &message.body, message.descriptors) {
        Ok(adopted) => {
            // If the send fails, the old process keeps the client. Dropping `adopted` closes only
            // this process's copies of the sockets.
            channel.send(Kind::Taken, &[], &[]).await?;
            adopted.serve();
            Ok(true)
        }
        Err(reason) => {
            warn!(%reason, "a client stays with the load balancer before this one");
            channel.send(Kind::Kept, &[], &[]).await?;
            Ok(false)
        }
    }
}
