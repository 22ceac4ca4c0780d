//! The sending and the receiving side of a client hand-off.

use std::future::Future;

use nbd_front::{HandOffController, Offer, OfferKind, Takeover};
use nbd_planted::{Fault, is_planted};
use nbd_service::Shutdown;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

use super::channel::{Channel, ChannelError, Kind, Message};
use super::{REPLY_TIMEOUT, ServingState};

/// The capability flags that this process sends as the body of `Take`. A process that sends an
/// empty body accepts sessions, but no spliced connections.
pub(crate) const CAPABILITIES: [u8; 1] = [TAKES_SPLICED];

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
pub(crate) enum HandOffEnd {
    /// This process is shutting down.
    Stopped,
    /// The channel failed. The successor may have died.
    Lost,
    /// The successor is shutting down and has no successor of its own.
    SuccessorStopping,
}

impl Successor {
    /// Reads the successor's capabilities from its `Take` message.
    pub(crate) fn new(channel: Channel, take: &Message) -> Self {
        let capabilities = take.body.first().copied().unwrap_or_default();
        Self { channel, takes_spliced: capabilities & TAKES_SPLICED != 0 }
    }

    /// Hands off connections as they become ready, until shutdown or until the successor is lost.
    pub(crate) async fn hand_over(
        mut self,
        handover: &HandOffController,
        shutdown: &Shutdown,
    ) -> HandOffEnd {
        let mut offers = handover.begin();
        let mut handed = 0_u64;
        let end = loop {
            let offer = tokio::select! {
                offer = offers.recv() => offer,
                message = self.channel.receive() => match message {
                    Ok(Some(Message { kind: Kind::Ending, .. })) => {
                        break HandOffEnd::SuccessorStopping;
                    }
                    _ => break HandOffEnd::Lost,
                },
                () = shutdown.started() => None,
            };
            let Some(offer) = offer else { break HandOffEnd::Stopped };
            // Do not cancel this exchange, or the client's owner would be unknown.
            let (result, last) = self.offer_client(&offer).await;
            match result {
                OfferResult::Taken => {
                    handed += 1;
                    offer.taken();
                }
                OfferResult::Kept => offer.kept(),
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
            HandOffEnd::Stopped => info!(handed, "hand-off finished"),
            HandOffEnd::Lost => {
                warn!(handed, "successor lost: keeping remaining clients");
            }
            HandOffEnd::SuccessorStopping => {
                warn!(handed, "successor is stopping: keeping remaining clients");
            }
        }
        end
    }

    /// Offers one client to the successor. The second value is set if the hand-off cannot continue.
    async fn offer_client(&mut self, offer: &Offer) -> (OfferResult, Option<HandOffEnd>) {
        let kind = match offer.kind() {
            OfferKind::Session => Kind::Session,
            OfferKind::Spliced if self.takes_spliced && !is_planted(Fault::SplicedClientsKept) => {
                Kind::Spliced
            }
            // Older versions do not understand `Spliced`.
            OfferKind::Spliced => return (OfferResult::Kept, None),
        };
        let channel = &mut self.channel;
        let exchange = async {
            channel.send(kind, offer.snapshot(), &offer.sockets()).await?;
            channel.receive().await
        };
        match timeout(REPLY_TIMEOUT, exchange).await {
            Ok(Ok(Some(Message { kind: Kind::Taken, .. }))) => (OfferResult::Taken, None),
            Ok(Ok(Some(Message { kind: Kind::Kept, .. }))) => (OfferResult::Kept, None),
            Ok(Ok(Some(Message { kind: Kind::Ending, .. }))) => {
                let (result, _) = close_and_drain(channel).await;
                (result, Some(HandOffEnd::SuccessorStopping))
            }
            _ => {
                let (result, end) = close_and_drain(channel).await;
                (result, Some(end))
            }
        }
    }
}

/// Whether the successor accepted an offered client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OfferResult {
    Taken,
    Kept,
}

/// Closes the channel, so that the successor can no longer take the client. The messages that have
/// already arrived decide the result.
async fn close_and_drain(channel: &mut Channel) -> (OfferResult, HandOffEnd) {
    channel.close();
    let (mut result, mut end) = (OfferResult::Kept, HandOffEnd::Lost);
    while let Ok(Some(message)) = channel.receive().await {
        match message.kind {
            Kind::Taken => result = OfferResult::Taken,
            Kind::Ending => end = HandOffEnd::SuccessorStopping,
            _ => {}
        }
    }
    (result, end)
}

/// Receives clients from another process until the stream ends or `stop` completes. If this process
/// stops without a successor, it sends `Ending`.
pub(crate) async fn adopt(
    mut channel: Channel,
    adopter: Takeover,
    stop: impl Future<Output = ()>,
    state: watch::Receiver<ServingState>,
) {
    tokio::pin!(stop);
    let mut adopted = 0_u64;
    let end = loop {
        let message = tokio::select! {
            () = &mut stop => {
                let is_last = *state.borrow() != ServingState::Replaced;
                if is_last {
                    // Older versions treat the unknown message as a lost successor, which is
                    // accurate enough.
                    let _ = timeout(REPLY_TIMEOUT, channel.send(Kind::Ending, &[], &[])).await;
                }
                break Ok(());
            }
            message = channel.receive() => message,
        };
        match message {
            Ok(Some(message)) => match adopt_client(&channel, &adopter, message).await {
                Ok(taken) => adopted += u64::from(taken),
                Err(error) => break Err(error),
            },
            Ok(None) => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    match end {
        Ok(()) => info!(adopted, "client takeover finished"),
        Err(error) => warn!(adopted, %error, "predecessor lost"),
    }
}

/// Adopts one client. Returns `false` if the old process must keep the client.
async fn adopt_client(
    channel: &Channel,
    adopter: &Takeover,
    message: Message,
) -> Result<bool, ChannelError> {
    let kind = match message.kind {
        Kind::Session => OfferKind::Session,
        Kind::Spliced => OfferKind::Spliced,
        _ => return Err(ChannelError::Malformed),
    };
    match adopter.prepare(kind, &message.body, message.descriptors) {
        Ok(adopted) => {
            // If the send fails, the old process keeps the client. Dropping `adopted` closes only
            // this process's copies of the sockets.
            channel.send(Kind::Taken, &[], &[]).await?;
            adopted.serve();
            Ok(true)
        }
        Err(reason) => {
            warn!(%reason, "cannot adopt client: the predecessor keeps it");
            channel.send(Kind::Kept, &[], &[]).await?;
            Ok(false)
        }
    }
}
