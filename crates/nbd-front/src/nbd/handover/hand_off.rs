//! The old process's side of a takeover, run by each connection's task.

use std::future::Future;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::super::Front;
use super::{HandOffController, Offer, OfferKind, OfferReply, SessionSnapshot};

/// Time for a connection to send all outstanding replies once it has a permit. The limit outlasts a
/// failover. It is needed because a shard without a majority would never answer.
const QUIESCE_MAX: Duration = Duration::from_secs(2);

/// The delay between a failed hand-off and the next attempt. The connection serves its client in
/// this time. The delay is much shorter than any useful drain deadline. It is longer than
/// [`QUIESCE_MAX`], the longest time for which an attempt waits for replies.
const RETRY_DELAY: Duration = Duration::from_secs(3);

type PermitFuture = Pin<Box<dyn Future<Output = Option<OwnedSemaphorePermit>> + Send>>;

/// The hand-off state of one connection.
pub(in super::super) struct HandOff {
    handover: HandOffController,
    state: State,
}

enum State {
    /// No successor is known.
    Idle {
        wakeup: CancellationToken,
    },
    /// Like `Idle`, for a connection with TLS. Its keys cannot leave this process.
    Encrypted {
        wakeup: CancellationToken,
    },
    Queued(PermitFuture),
    /// The connection reads no more requests until it is offered or `until` has passed.
    Due {
        permit: OwnedSemaphorePermit,
        until: Instant,
    },
    Backoff {
        until: Instant,
    },
    /// The connection will end in this process.
    Cancelled,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum HandOffResult {
    /// This process continues to serve the client.
    Stayed,
    /// The other process may own the client. Do not touch the socket or the session.
    Gone,
}

impl HandOff {
    pub(in super::super) fn new(front: &Front) -> Self {
        let handover = front.handover.clone();
        let state = State::Idle { wakeup: handover.wakeup() };
        Self { handover, state }
    }

    /// For a connection with TLS, which only logs that a takeover leaves it behind.
    pub(in super::super) fn encrypted(front: &Front) -> Self {
        let state = State::Encrypted { wakeup: front.handover.wakeup() };
        Self { handover: front.handover.clone(), state }
    }

    /// Whether [`advance`](Self::advance) also returns on shutdown. If so, the caller need not poll
    /// the shutdown token as well. Most connections are never handed off, so they poll only one
    /// token.
    pub(in super::super) const fn watches_shutdown(&self) -> bool {
        matches!(self.state, State::Idle { .. } | State::Encrypted { .. })
    }

    /// Whether the connection should quiesce so that it can be offered.
    pub(in super::super) const fn is_due(&self) -> bool {
        matches!(self.state, State::Due { .. })
    }

    /// Waits for the next state change. Cancel safe.
    pub(in super::super) async fn advance(&mut self) {
        match &mut self.state {
            State::Idle { wakeup } => {
                wakeup.cancelled().await;
                self.queue();
            }
            State::Encrypted { wakeup } => {
                wakeup.cancelled().await;
                if self.handover.offers().is_some() {
                    warn!("cannot hand off a client with TLS: it must reconnect after the drain");
                }
                self.cancel();
            }
            State::Queued(permit) => {
                let permit = permit.await;
                // A stopping process answers its in-flight requests itself. If the successor is
                // gone, quiescing would pause the client needlessly.
                if self.handover.stop.is_cancelled() || self.handover.offers().is_none() {
                    self.queue();
                    return;
                }
                self.state = permit.map_or(State::Cancelled, |permit| State::Due {
                    permit,
                    until: Instant::now() + QUIESCE_MAX,
                });
            }
            State::Due { until, .. } => {
                tokio::time::sleep_until(*until).await;
                debug!(within = ?QUIESCE_MAX, "hand-off postponed: replies are outstanding");
                self.postpone();
            }
            State::Backoff { until } => {
                tokio::time::sleep_until(*until).await;
                self.queue();
            }
            State::Cancelled => std::future::pending().await,
        }
    }

    /// Waits until the connection should be offered. Cancel safe.
    pub(in super::super) async fn due(&mut self) {
        while !self.is_due() {
            self.advance().await;
        }
    }

    /// Queues for a permit if there is a successor.
    fn queue(&mut self) {
        let permits = std::sync::Arc::clone(&self.handover.permits);
        self.state = if self.handover.stop.is_cancelled() {
            State::Cancelled
        } else if self.handover.offers().is_some() {
            State::Queued(Box::pin(async move { permits.acquire_owned().await.ok() }))
        } else {
            State::Idle { wakeup: self.handover.wakeup() }
        };
    }

    /// Cancels the hand-off of a closing connection and releases its permit.
    pub(in super::super) fn cancel(&mut self) {
        self.state = State::Cancelled;
    }

    /// Releases the permit and retries later.
    pub(in super::super) fn postpone(&mut self) {
        self.state = State::Backoff { until: Instant::now() + RETRY_DELAY };
    }

    /// Offers a connection that has no in-flight requests. Not cancel safe.
    pub(in super::super) async fn offer(
        &mut self,
        stream: &TcpStream,
        snapshot: &SessionSnapshot,
    ) -> HandOffResult {
        self.offer_as(OfferKind::Session, snapshot.encode(), &[stream]).await
    }

    /// Offers a spliced connection whose forwarding is interrupted. Not cancel safe.
    pub(in super::super) async fn offer_spliced(
        &mut self,
        client: &TcpStream,
        server: &TcpStream,
        snapshot: Bytes,
    ) -> HandOffResult {
        self.offer_as(OfferKind::Spliced, snapshot, &[client, server]).await
    }

    async fn offer_as(
        &mut self,
        kind: OfferKind,
        snapshot: Bytes,
        streams: &[&TcpStream],
    ) -> HandOffResult {
        let backoff = State::Backoff { until: Instant::now() + RETRY_DELAY };
        let State::Due { permit, .. } = std::mem::replace(&mut self.state, backoff) else {
            return HandOffResult::Stayed;
        };
        let Some(offers) = self.handover.offers() else { return HandOffResult::Stayed };
        let copies = streams.iter().map(|stream| stream.as_fd().try_clone_to_owned());
        let sockets = match copies.collect::<Result<Vec<_>, _>>() {
            Ok(sockets) => sockets,
            Err(error) => {
                debug!(%error, "hand-off postponed: cannot duplicate the socket");
                return HandOffResult::Stayed;
            }
        };
        let (answer, answered) = oneshot::channel();
        if offers.send(Offer { kind, snapshot, sockets, answer }).await.is_err() {
            return HandOffResult::Stayed;
        }
        let answer = answered.await;
        drop(permit);
        match answer {
            Ok(OfferReply::Taken) => HandOffResult::Gone,
            Ok(OfferReply::Kept) => {
                self.postpone();
                HandOffResult::Stayed
            }
            Err(_) => {
                warn!("hand-off outcome unknown: releasing the connection");
                HandOffResult::Gone
            }
        }
    }
}
