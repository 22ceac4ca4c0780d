//! Executes the requests of one attachment directly on the local group and store.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use nbd_consensus::Timestamp;
use nbd_front::{
    Answered, Attaching, Boxed, GroupStopped, LocalAttachment, ReadBuffer, ReservedMutation, Share,
};
use nbd_relay::Failed;
use nbd_service::trace::{Context, Kind, Span};
use nbd_service::workers::spawn_blocking;
use nbd_session::{Query, QueryId};
use nbd_store::{CommandHeader, CommandKind, VolumeId, decode_all};
use tokio::sync::mpsc;

use super::HostedShard;
use super::attachments::Presence;
use super::read::{QueryError, Question, read_cached};
use crate::group::attachment::{Attachment, Underway};
use crate::group::clock;
use crate::group::handle::ReadPermit;
use crate::group::reply::{Hold, Reply};

/// An attachment to a replica in this process. Replies go to `answers`, which must have capacity
/// for all in-flight requests of the session.
#[derive(Debug)]
pub(crate) struct HostedSession {
    pub(crate) shard: HostedShard,
    pub(crate) volume: VolumeId,
    pub(crate) answers: mpsc::Sender<Answered>,
    /// Keeps the session from expiring, and counts its I/O.
    presence: Presence,
}

impl HostedSession {
    /// Attaches a session that the log has opened.
    pub(crate) fn new(
        shard: HostedShard,
        attaching: Attaching,
        answers: mpsc::Sender<Answered>,
    ) -> Self {
        let (session, volume) = (attaching.session, attaching.volume);
        let presence = shard.attached.enter(attaching, answers.clone());
        presence.look(shard.group.reader().session(session).is_some());
        Self { shard, volume, answers, presence }
    }

    const fn attachment(&self) -> &Arc<Attachment> {
        &self.presence.attachment
    }

    /// Counts a query as in flight until the result is dropped.
    pub(crate) fn begin(&self) -> Underway {
        Underway::begin(self.attachment(), clock::now())
    }

    /// Starts the leader's trace span for a mutation, as a child of `above`.
    pub(crate) fn lead_mutation(&self, above: Context, kind: Kind) -> Option<Span> {
        self.lead(above, "lead write", kind)
    }

    /// Starts the leader's trace span for a query, as a child of `above`.
    pub(crate) fn lead_query(&self, above: Context, query: &Query, kind: Kind) -> Option<Span> {
        self.lead(above, lead_query(query), kind)
    }

    fn lead(&self, above: Context, name: &'static str, kind: Kind) -> Option<Span> {
        let span = self.shard.hosting.tracer.child_of(above, name, kind)?;
        let volume = i64::try_from(self.volume.0).unwrap_or(i64::MAX);
        let span = span.with("cinderblock.shard", i64::from(self.shard.group.shard().0));
        Some(span.with("cinderblock.volume.id", volume))
    }

    /// Reserves disk space for a mutation and proposes it. `trace` is the leader's span.
    ///
    /// If space is short or writes are throttled, a task waits and then sends
    /// [`Answered::Reserved`]. The caller must pass that mutation to [`Self::propose`].
    pub(crate) async fn mutate(
        &self,
        header: &CommandHeader,
        command: Bytes,
        share: Share,
        mut trace: Option<Span>,
    ) -> Result<(), GroupStopped> {
        let (room, space) = (&self.shard.hosting.room, self.shard.group.space());
        let arrived_ns = clock::now().0;
        let bytes = written_bytes(header);
        let waits = bytes > 0 && self.shard.group.copies().limits_writes();
        let grant = if waits { None } else { room.admit_fast(space, header) };
        if let Some(grant) = grant {
            let granted =
                ReservedMutation { seq: header.seq, command, share, grant, arrived_ns, trace };
            return self.propose_of(bytes, granted).await;
        }
        let (room, space) = (room.clone(), Arc::clone(space));
        let (header, answers) = (*header, self.answers.clone());
        let group = self.shard.group.clone();
        self.shard.hosting.shutdown.spawn(async move {
            if waits {
                group.copies().turn(bytes).await;
            }
            let seq = header.seq;
            let grant = match room.admit_fast(&space, &header) {
                Some(grant) => Ok(grant),
                None => tokio::select! {
                    grant = room.look(&space, group.reader(), &header) => grant,
                    // This wait can last as long as a disk is full. The next leader reserves again.
                    () = answers.closed() => return,
                },
            };
            let answered = match grant {
                Ok(grant) => {
                    let granted =
                        ReservedMutation { seq, command, share, grant, arrived_ns, trace };
                    Answered::Reserved(granted)
                }
                Err(failed) => {
                    if let Some(span) = &mut trace {
                        span.error(failed.reason());
                    }
                    Answered::Refused { seq, failed }
                }
            };
            // A dropped attachment needs no reply.
            let _ = answers.try_send(answered);
        });
        Ok(())
    }

    /// Proposes a mutation whose space is reserved.
    pub(crate) async fn propose(&self, granted: ReservedMutation) -> Result<(), GroupStopped> {
        let bytes = written_bytes(&header_of(&granted.command));
        self.propose_of(bytes, granted).await
    }

    async fn propose_of(&self, bytes: u64, granted: ReservedMutation) -> Result<(), GroupStopped> {
        let ReservedMutation { seq, command, share, grant, arrived_ns, trace } = granted;
        let underway = Underway::begin(self.attachment(), Timestamp(arrived_ns));
        let hold = Hold { _share: share, _grant: grant, underway, bytes, trace };
        let reply = Reply::Session { answers: self.answers.clone(), seq, hold };
        self.shard.group.propose(command, reply).await
    }
}

impl LocalAttachment for HostedSession {
    fn mutate(
        &self,
        command: Bytes,
        share: Share,
        trace: Option<Context>,
    ) -> Boxed<'_, Result<(), GroupStopped>> {
        let header = header_of(&command);
        let trace = trace.and_then(|above| self.lead_mutation(above, Kind::Internal));
        Box::pin(async move { self.mutate(&header, command, share, trace).await })
    }

    fn propose(&self, granted: ReservedMutation) -> Boxed<'_, Result<(), GroupStopped>> {
        Box::pin(self.propose(granted))
    }

    fn query(&self, id: QueryId, query: Query, trace: Option<Context>) {
        let span = trace.and_then(|above| self.lead_query(above, &query, Kind::Internal));
        let trace = span.as_ref().map(Span::context);
        let question = Question { shard: self.shard.clone(), volume: self.volume, query, trace };
        let permit = self.shard.group.read_permit();
        let arrived = permit.as_ref().map_or_else(clock::now, ReadPermit::since);
        let underway = Underway::begin(self.attachment(), arrived);
        let mut answer = Answer::new(self.answers.clone(), id, underway, query);
        answer.trace = span;
        let Some(permit) = permit else {
            self.shard.hosting.shutdown.spawn(answer.of(question));
            return;
        };
        let runtime = tokio::runtime::Handle::current();
        spawn_blocking(move || match question.answer_blocking(&permit) {
            Some(data) => answer.send(Answered::Query { id, result: Ok(data) }),
            None => drop(runtime.spawn(answer.of(question))),
        });
    }

    fn try_read(&self, offset: u64, len: u64, holes: bool, data: &mut ReadBuffer) -> bool {
        let read = read_cached(&self.shard, self.volume, (offset, len), holes, data);
        if let Some((since, now)) = read {
            self.attachment().read(len, since, now);
        }
        read.is_some()
    }

    fn got(&self, given: Instant) {
        self.shard.hosting.replies.got(given.elapsed());
    }
}

/// Returns the name of the leader's span for a query.
pub(crate) const fn lead_query(query: &Query) -> &'static str {
    match query {
        Query::Read { .. } => "lead read",
        Query::BlockStatus { .. } => "lead block-status",
    }
}

/// Bytes that a mutation writes.
const fn written_bytes(header: &CommandHeader) -> u64 {
    match header.kind {
        CommandKind::Write => header.length,
        _ => 0,
    }
}

/// Decodes the header of a command that this process has built or validated.
fn header_of(command: &Bytes) -> CommandHeader {
    match decode_all(command).next() {
        Some(Ok(decoded)) => decoded.header,
        other => unreachable!("a command made by this process is none: {other:?}"),
    }
}

/// Sends the reply to a query when dropped. The default reply is an I/O error, so that the query is
/// answered even after a panic.
struct Answer {
    answers: mpsc::Sender<Answered>,
    answered: Option<Answered>,
    id: QueryId,
    underway: Option<Underway>,
    /// The length of a read. `None` for other queries, which are not counted.
    read_bytes: Option<u64>,
    /// The leader's span, if the query is traced.
    trace: Option<Span>,
}

impl Answer {
    fn new(answers: mpsc::Sender<Answered>, id: QueryId, underway: Underway, query: Query) -> Self {
        let failed = Answered::Query { id, result: Err(Failed::Io) };
        let read_bytes = match query {
            Query::Read { len, .. } => Some(len),
            Query::BlockStatus { .. } => None,
        };
        let (answered, underway) = (Some(failed), Some(underway));
        Self { answers, answered, id, underway, read_bytes, trace: None }
    }

    fn send(mut self, answered: Answered) {
        self.answered = Some(answered);
    }

    async fn of(self, question: Question) {
        let id = self.id;
        match question.answer().await {
            Ok(data) => self.send(Answered::Query { id, result: Ok(data) }),
            Err(QueryError::Failed(failed)) => {
                self.send(Answered::Query { id, result: Err(failed) });
            }
            Err(QueryError::Lost) => self.send(Answered::Lost),
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(answered) = self.answered.take() {
            if let (Some(span), Answered::Query { result: Err(failed), .. }) =
                (&mut self.trace, &answered)
            {
                span.error(failed.reason());
            }
            let is_read = matches!(answered, Answered::Query { result: Ok(_), .. });
            if let (Some(underway), Some(bytes), true) =
                (self.underway.take(), self.read_bytes, is_read)
            {
                underway.read(bytes, clock::now());
            }
            // Fails only if the attachment is gone, because the channel has capacity for all
            // replies.
            let _ = self.answers.try_send(answered);
        }
    }
}

#[cfg(test)]
mod tests {
    use nbd_store::{Epoch, SessionId};

    use super::super::attachments::Attachments;
    use super::*;
    use crate::group::attachment::Moved;

    #[tokio::test]
    async fn work_that_panics_is_answered_with_an_error() {
        let (answers, mut answered) = mpsc::channel(1);
        let caller = nbd_relay::Caller::default();
        let (session, epoch, volume) = (SessionId(1), Epoch(1), VolumeId(1));
        let attaching = Attaching { session, epoch, volume, caller };
        let presence = Attachments::default().enter(attaching, answers.clone());
        let underway = Underway::begin(&presence.attachment, clock::now());
        let query = Query::Read { offset: 0, len: 4096, holes: false };
        let answer = Answer::new(answers, QueryId(3), underway, query);
        let work = spawn_blocking(move || {
            let _answer = answer;
            panic!("as the test wants");
        });
        assert!(work.await.is_err());
        let answered = answered.recv().await.unwrap();
        assert!(matches!(answered, Answered::Query { id: QueryId(3), result: Err(Failed::Io) }));
        assert_eq!(presence.attachment.moved(), Moved::default(), "it was not answered");
        assert_eq!(presence.attachment.pending(), 0);
    }
}
