//! A session's link to the follower on this machine: a call in a node, or else a relay.

use std::fmt;
use std::time::Duration;

use nbd_model::EntryId;
use nbd_net::Backoff;
use nbd_relay::{FromCaller, LocalReadRequest};
use nbd_service::trace::Context;
use nbd_session::{Query, QueryId};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::remote::{self, RemoteAttachment};
use super::{ATTEMPT_MAX, ShardClient};
use crate::attachment::AttachmentEvent;
use crate::limits::REQUESTS_IN_FLIGHT_MAX;
use crate::local::{AttachRequest, BoxFuture, LocalAttachment};
use crate::route::LeaderAddress;

/// The first pause after a failure. A new link gets reads only after the follower has accepted it.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The longest pause. A follower whose disk is always too slow delays reads once in this time.
const PAUSE_MAX: Duration = Duration::from_secs(32);

pub(super) struct FollowerLink {
    state: State,
    backoff: Backoff,
    /// The end of the last pause.
    retry_at: Instant,
}

enum State {
    Closed,
    Opening(BoxFuture<'static, Option<Box<RemoteAttachment>>>),
    Local(Box<dyn LocalAttachment>, mpsc::Receiver<AttachmentEvent>),
    /// Also has the entry that the follower was last told to require.
    Remote(Box<RemoteAttachment>, EntryId),
}

impl fmt::Debug for FollowerLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FollowerLink").field("is_open", &self.is_open()).finish_non_exhaustive()
    }
}

impl FollowerLink {
    pub(super) fn new() -> Self {
        let backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        Self { state: State::Closed, backoff, retry_at: Instant::now() }
    }

    pub(super) const fn is_open(&self) -> bool {
        matches!(self.state, State::Local(..) | State::Remote(..))
    }

    /// Whether it is time to call [`Self::open`].
    pub(super) fn is_due(&self) -> bool {
        matches!(self.state, State::Closed) && self.retry_at <= Instant::now()
    }

    /// Begins to open the link, if a replica is nearer than the leader.
    pub(super) fn open(
        &mut self,
        shard: &ShardClient,
        leader: &LeaderAddress,
        session: AttachRequest,
    ) {
        self.retry_at = Instant::now() + PAUSE_MIN;
        if let Some(replica) = &shard.replica {
            let (sender, answers) = mpsc::channel(REQUESTS_IN_FLIGHT_MAX);
            if let Some(follower) = replica.follow(session, sender) {
                self.state = State::Local(follower, answers);
            }
        } else if let Some(follower) = neighbour(shard, leader) {
            let attempt = remote::attach(shard.clone(), follower, session, FromCaller::Follow);
            let attempt =
                async move { timeout(ATTEMPT_MAX, attempt).await.ok()?.ok().map(Box::new) };
            self.state = State::Opening(Box::pin(attempt));
        }
    }

    /// Drops the link, and with it all answers that are still to come.
    pub(super) fn close(&mut self) {
        if self.retry_at.elapsed() > PAUSE_MAX {
            self.backoff.reset();
        }
        (self.state, self.retry_at) = (State::Closed, self.backoff.next_deadline());
    }

    /// The follower, if it is in this process.
    pub(super) fn in_process(&mut self) -> Option<&mut dyn LocalAttachment> {
        match &mut self.state {
            State::Local(follower, _) => Some(follower.as_mut()),
            State::Closed | State::Opening(_) | State::Remote(..) => None,
        }
    }

    /// Starts a read that needs the entry `needed`. Returns `false` if the link is not open.
    pub(super) fn read(
        &mut self,
        id: QueryId,
        query: Query,
        needed: EntryId,
        trace: Option<Context>,
    ) -> bool {
        match &mut self.state {
            State::Local(follower, _) => {
                follower.require(needed);
                follower.query(id, query, trace);
            }
            State::Remote(follower, required) => {
                if std::mem::replace(required, needed) != needed {
                    follower.local_read(LocalReadRequest::Require(needed));
                }
                follower.query(id, query, trace);
            }
            State::Closed | State::Opening(_) => return false,
        }
        true
    }

    /// Returns an event that is ready, without waiting.
    pub(super) fn try_next(&mut self) -> Option<AttachmentEvent> {
        match &mut self.state {
            State::Local(_, answers) => answers.try_recv().ok(),
            State::Remote(follower, _) => follower.try_next(),
            State::Closed | State::Opening(_) => None,
        }
    }

    /// Sends queued reads, and waits for the next event. Cancel safe.
    pub(super) async fn wait(&mut self, is_reading: bool) -> AttachmentEvent {
        if let State::Opening(attempt) = &mut self.state {
            let opened = attempt.await;
            self.state = opened.map_or(State::Closed, |it| State::Remote(it, EntryId::default()));
        }
        let event = match &mut self.state {
            State::Local(_, answers) => answers.recv().await,
            State::Remote(follower, _) => follower.wait(is_reading).await,
            State::Closed | State::Opening(_) => std::future::pending().await,
        };
        event.unwrap_or(AttachmentEvent::Lost)
    }
}

/// A member on this machine, unless the leader runs here too.
fn neighbour(shard: &ShardClient, leader: &LeaderAddress) -> Option<LeaderAddress> {
    let status = shard.status.as_ref()?.borrow();
    let members = &status.on_this_machine;
    let member = members.first().filter(|_| members.iter().all(|it| it.node != leader.node))?;
    let (node, grpc) = (member.node.clone(), member.grpc.clone());
    Some(LeaderAddress { replica: member.replica, node, grpc, local: false, forwarded: false })
}
