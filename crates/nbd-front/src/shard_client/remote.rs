//! An attachment to a leader on another node: one relay. Reads from a follower use one too.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use nbd_model::Outcome;
use nbd_net::{Connector, pauses};
use nbd_relay::{
    ALIVE_INTERVAL, AttachReply, Credit, FrameError, FromCaller, FromLeader, Hello,
    LocalReadRequest, MalformedMessage, put_mutation,
};
use nbd_service::trace::Context;
use nbd_session::{Query, QueryId};
use tokio::io::Ready;
use tokio::time::{Interval, MissedTickBehavior};
use tracing::debug;

use super::ShardClient;
use crate::attachment::{AttachError, AttachmentEvent, QueryData, ReadData};
use crate::local::AttachRequest;
use crate::relay_stream::{ReceiveStatus, RelayStream};
use crate::route::LeaderAddress;

/// Silent [`ALIVE_INTERVAL`]s tolerated while replies are outstanding. After that, the leader
/// counts as partitioned or frozen. More than two, to allow for a machine under load.
const SILENT_INTERVALS_MAX: u32 = 3;

/// One session's relay. Dropping it ends the attachment.
#[derive(Debug)]
pub(super) struct RemoteAttachment {
    relay: RelayStream,
    leader: LeaderAddress,
    /// Ticks every [`ALIVE_INTERVAL`]. Polled only while replies are outstanding, or while the
    /// relay has a long buffer to free.
    clock: Interval,
    /// Ticks since the last activity on the socket.
    silent: u32,
    /// The relay has failed and delivers no more replies.
    is_lost: bool,
    /// The position in the relay's output at which the last mutation ends.
    mutations_end: u64,
    /// The process's pause count at the last check.
    pauses: u32,
}

/// Why a relay failed.
#[derive(Debug, thiserror::Error)]
enum RelayError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Message(#[from] MalformedMessage),
    #[error("the leader closed the connection")]
    Closed,
    #[error("the leader is silent")]
    Silent,
    #[error("the leader sent a second attach reply")]
    UnexpectedAttachReply,
    #[error("{0}")]
    Ended(String),
}

/// Opens or resumes a session at `leader`. With [`FromCaller::Follow`] as the `greeting`, the
/// address is that of a follower.
pub(super) async fn attach(
    shard: ShardClient,
    leader: LeaderAddress,
    attaching: AttachRequest,
    greeting: fn(Hello) -> FromCaller,
) -> Result<RemoteAttachment, AttachError> {
    let AttachRequest { session, epoch, volume, caller } = attaching;
    let hello = Hello {
        cluster: shard.access.cluster.label(shard.shard),
        shard: shard.shard.0,
        session,
        epoch,
        volume,
        owner: shard.access.owner,
        caller,
        forward: leader.forwarded,
    };
    let attached = async {
        let (security, callee) = (shard.access.cluster.security(), leader.to_callee());
        let mut relay = match shard.spare_relays.take(&callee) {
            Some(spare) => {
                shard.metrics.spare_relays_used.increment(1);
                spare
            }
            None => RelayStream::connect(security, &Connector::default(), &callee).await?,
        };
        send(&mut relay, greeting(hello));
        Ok::<_, RelayError>((next(&mut relay).await?, relay))
    };
    let failed = |error: RelayError| {
        debug!(node = %leader.node, %error, "attach to leader failed");
        AttachError::Unavailable
    };
    match attached.await.map_err(failed)? {
        (FromLeader::AttachReply(AttachReply::Attached), relay) => {
            let mut clock = tokio::time::interval(ALIVE_INTERVAL);
            clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
            Ok(RemoteAttachment {
                relay,
                leader,
                clock,
                silent: 0,
                is_lost: false,
                mutations_end: 0,
                pauses: pauses(),
            })
        }
        (FromLeader::AttachReply(AttachReply::Rejected(rejection)), _) => {
            Err(AttachError::Rejected(rejection))
        }
        (FromLeader::AttachReply(AttachReply::Moved(to)), _) => Err(AttachError::Moved(to)),
        (FromLeader::End { reason }, _) => Err(failed(RelayError::Ended(reason))),
        _ => Err(AttachError::Unavailable),
    }
}

fn send(relay: &mut RelayStream, message: FromCaller) {
    if let Some(body) = message.put(relay.output().buffer()) {
        relay.output().push(body);
    }
}

/// Receives the next message. Cancel safe.
async fn next(relay: &mut RelayStream) -> Result<FromLeader, RelayError> {
    loop {
        if let Some(frame) = relay.next_frame()? {
            return Ok(FromLeader::decode(frame)?);
        }
        relay.try_send()?;
        let ready = relay.ready(true).await?;
        receive(relay, ready)?;
    }
}

fn receive(relay: &mut RelayStream, ready: Ready) -> Result<(), RelayError> {
    let readable = ready.is_readable() || ready.is_read_closed();
    if readable && relay.receive()? == ReceiveStatus::End {
        return Err(RelayError::Closed);
    }
    Ok(())
}

impl RemoteAttachment {
    pub(super) const fn leader(&self) -> &LeaderAddress {
        &self.leader
    }

    /// Queues a mutation, which the next [`Self::wait`] sends.
    pub(super) fn mutate(&mut self, seq: u64, command: bytes::Bytes, trace: Option<Context>) {
        self.trace(seq, trace);
        if let Some(body) = put_mutation(self.relay.output().buffer(), command) {
            self.relay.output().push(body);
        }
        self.mutations_end = self.relay.output().sent() + self.relay.unsent() as u64;
    }

    /// Queues a query, which the next [`Self::wait`] sends.
    pub(super) fn query(&mut self, id: QueryId, query: Query, trace: Option<Context>) {
        self.trace(id.0, trace);
        send(&mut self.relay, FromCaller::Query { id, query });
    }

    /// Queues a question for credit, which the next [`Self::wait`] sends.
    pub(super) fn ask_credit(&mut self, wanted: Credit) {
        send(&mut self.relay, FromCaller::AskCredit(wanted));
    }

    /// Queues a message about local reads, which the next [`Self::wait`] sends.
    pub(super) fn local_read(&mut self, request: LocalReadRequest) {
        send(&mut self.relay, FromCaller::LocalRead(request));
    }

    /// Tries to send a last message. Queued mutations prevent it, because their client has left.
    pub(super) fn send_last(&mut self, request: LocalReadRequest) {
        if self.relay.output().sent() >= self.mutations_end {
            self.local_read(request);
            // Only counters depend on the message.
            let _ = self.relay.try_send();
        }
    }

    /// Queues the trace context of the next request, if there is one.
    fn trace(&mut self, id: u64, trace: Option<Context>) {
        if let Some(trace) = trace {
            let (trace_id, span_id) = (trace.trace_id(), trace.span_id());
            send(&mut self.relay, FromCaller::Trace { id, trace_id, span_id });
        }
    }

    /// Returns the next buffered event without waiting.
    pub(super) fn try_next(&mut self) -> Option<AttachmentEvent> {
        while !self.is_lost {
            let message = match self.relay.next_frame() {
                Ok(None) => return None,
                Ok(Some(frame)) => FromLeader::decode(frame).map_err(RelayError::from),
                Err(error) => Err(error.into()),
            };
            match message.and_then(event_from) {
                Ok(None) => {}
                Ok(Some(event)) => return Some(event),
                Err(error) => return Some(self.lost(&error)),
            }
        }
        None
    }

    /// Sends queued requests and waits for the next event. With `expects_reply`, a silent leader
    /// counts as lost. Cancel safe.
    ///
    /// After a pause of this process, returns `None` once before it sends mutations. Their client
    /// may have left during the pause.
    pub(super) async fn wait(&mut self, expects_reply: bool) -> Option<AttachmentEvent> {
        loop {
            if self.is_lost {
                return Some(AttachmentEvent::Lost);
            }
            if let Some(event) = self.try_next() {
                return Some(event);
            }
            if self.relay.output().sent() < self.mutations_end && self.take_pause() {
                return None;
            }
            if let Err(error) = self.exchange(expects_reply).await {
                return Some(self.lost(&error));
            }
        }
    }

    /// Whether this process was paused since the last call.
    fn take_pause(&mut self) -> bool {
        let pauses = pauses();
        std::mem::replace(&mut self.pauses, pauses) != pauses
    }

    /// Sends and receives once.
    async fn exchange(&mut self, expects_reply: bool) -> Result<(), RelayError> {
        self.relay.try_send()?;
        tokio::select! {
            ready = self.relay.ready(true) => {
                self.silent = 0;
                receive(&mut self.relay, ready?)
            }
            _ = self.clock.tick(), if expects_reply || self.relay.has_long_buffer() => {
                if !expects_reply {
                    // No budget covers this buffer, so an idle client must not keep it.
                    self.relay.shrink_buffer();
                    return Ok(());
                }
                self.silent += 1;
                if self.silent > SILENT_INTERVALS_MAX { Err(RelayError::Silent) } else { Ok(()) }
            }
        }
    }

    fn lost(&mut self, error: &RelayError) -> AttachmentEvent {
        debug!(node = %self.leader.node, %error, "attachment lost");
        self.is_lost = true;
        AttachmentEvent::Lost
    }
}

/// Converts a message to an event. Heartbeats yield `None`.
fn event_from(message: FromLeader) -> Result<Option<AttachmentEvent>, RelayError> {
    Ok(Some(match message {
        FromLeader::Applied { seq, result } => {
            let outcome = result.map_or_else(Outcome::Rejected, |()| Outcome::Done);
            AttachmentEvent::Mutation { seq, outcome, trace: None, sent_at: None }
        }
        FromLeader::Refused { seq, failed } => AttachmentEvent::Refused { seq, failed },
        FromLeader::Bytes { id, bytes, runs } => {
            AttachmentEvent::Piece { id, piece: ReadData { bytes, runs } }
        }
        FromLeader::Extents { id, extents } => {
            AttachmentEvent::Query { id, result: Ok(QueryData::Extents(extents)) }
        }
        FromLeader::Failed { id, failed } => AttachmentEvent::Query { id, result: Err(failed) },
        FromLeader::Sample { requests } => {
            AttachmentEvent::Sample(Arc::new(AtomicU32::new(requests)))
        }
        FromLeader::Granted(grant) => AttachmentEvent::Granted(grant),
        FromLeader::Lease(notice) => AttachmentEvent::Lease(notice),
        FromLeader::Revoked => AttachmentEvent::Revoked,
        FromLeader::Alive => return Ok(None),
        FromLeader::Ended => AttachmentEvent::Ended,
        FromLeader::End { reason } => return Err(RelayError::Ended(reason)),
        FromLeader::AttachReply(_) => return Err(RelayError::UnexpectedAttachReply),
    }))
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use nbd_testkit::SilentAddress;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_leader_is_reached_past_an_address_that_drops_packets() {
        let leader = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let silent = SilentAddress::new();
        let found = vec![silent.address, leader.local_addr().unwrap()];
        let connector = Connector::new(move |_| ready(Ok(found.clone())));
        let callee = nbd_rpc::Callee { address: "node.test:7400".to_owned(), node: None };
        RelayStream::connect(&nbd_rpc::Security::default(), &connector, &callee).await.unwrap();
    }
}
