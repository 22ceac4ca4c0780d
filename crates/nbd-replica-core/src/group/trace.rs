//! Tracks the traced in-flight mutations of a group, on the leader and on followers.
//!
//! ```text
//!  lead write                    from arrival at the leader to the reply (`hosted`, `reply`)
//!  ├─ decode                     over a relay: until the whole command has arrived
//!  ├─ queue                      until the group task takes it
//!  ├─ propose                    until its entry is sent to the log and the peers
//!  ├─ append                     until the entry is durable here
//!  │  └─ fsync                   the durable write of the whole batch
//!  ├─ replicate NODE             for each follower: until it acknowledges the entry
//!  │  ├─ append, fsync           on the follower
//!  │  └─ apply                   on the follower
//!  ├─ commit                     from proposed to committed, as far as the leader knows
//!  ├─ apply
//!  └─ reply                      until the answer reaches the caller's session
//! ```
//!
//! Raft knows nothing about traces. This module finds a traced command by decoding new entries.
//! Followers get a [`TraceNote`] along with the entries, and a note can be lost like any message.
//! For untraced requests, the group task only calls [`GroupTrace::is_active`].

use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use nbd_consensus::{EntryKind, PeerStatus, RaftSummary, Role};
use nbd_model::{LogIndex, NodeName, ReplicaId, SessionId, Term, decode_all};
use nbd_rpc::v1::TraceNote;
use nbd_service::trace::{Context, Kind, Span, Tracer, ago, halves, time_of};
use nbd_shard::LogWrite;

use crate::group::attachment::InFlightRequest;
use crate::group::clock;
use crate::transport::limits::TRACES_MAX;

/// Maximum number of traced mutations that a replica tracks at a time. Further mutations get no
/// spans for replication.
const TRACKED_MAX: usize = TRACES_MAX;

/// How long a mutation is tracked. A replica that takes longer to acknowledge is probably offline.
const TRACKED_FOR: Duration = Duration::from_secs(10);

type LogEntryId = (Term, LogIndex);

/// A replica to which the leader sends entries.
#[derive(Debug)]
pub(crate) struct Follower {
    pub(crate) id: ReplicaId,
    pub(crate) node: NodeName,
    /// Whether the follower has responded recently.
    pub(crate) active: bool,
}

/// A traced mutation on the leader.
#[derive(Debug)]
struct TracedMutation {
    /// Session and sequence number.
    key: (SessionId, u64),
    /// Context of the leader's span.
    context: Context,
    since: Instant,
    /// Set once the mutation is packed into an entry.
    entry_id: Option<LogEntryId>,
    /// The current span: `propose`, then `commit`.
    step: Option<Span>,
    replicate: Vec<(ReplicaId, Span)>,
    is_applied: bool,
}

/// A traced entry on a follower.
#[derive(Debug)]
struct TracedEntry {
    entry_id: LogEntryId,
    /// Context of the leader's `replicate` span.
    context: Context,
    since: Instant,
    is_logged: bool,
}

/// The traced in-flight mutations of one group.
#[derive(Debug)]
pub(crate) struct GroupTrace {
    tracer: Tracer,
    leading: Vec<TracedMutation>,
    following: Vec<TracedEntry>,
    /// Notes to send to followers with the next entries.
    notes: Vec<(ReplicaId, TraceNote)>,
}

impl GroupTrace {
    pub(crate) const fn new(tracer: Tracer) -> Self {
        Self { tracer, leading: Vec::new(), following: Vec::new(), notes: Vec::new() }
    }

    /// Whether anything is traced now.
    pub(crate) const fn is_active(&self) -> bool {
        !self.leading.is_empty() || !self.following.is_empty()
    }

    /// Starts to track a traced mutation, just before it is proposed.
    #[cold]
    pub(crate) fn arrived(&mut self, command: &Bytes, span: &Span, in_flight: &InFlightRequest) {
        let Some(Ok(decoded)) = decode_all(command).next() else { return };
        let waited = clock::now().0.saturating_sub(in_flight.arrived().0);
        drop(span.child_since("queue", ago(Duration::from_nanos(waited))));
        if self.leading.len() >= TRACKED_MAX {
            return;
        }
        self.leading.push(TracedMutation {
            key: (decoded.header.session, decoded.header.seq),
            context: span.context(),
            since: Instant::now(),
            entry_id: None,
            step: Some(span.child("propose")),
            replicate: Vec::new(),
            is_applied: false,
        });
    }

    /// Records which upcoming entries the leader traces.
    #[cold]
    pub(crate) fn on_notes(&mut self, notes: Vec<TraceNote>) {
        if !self.tracer.is_on() {
            return;
        }
        for note in notes {
            let trace_id = (u128::from(note.trace_id_high) << 64) | u128::from(note.trace_id_low);
            let Some(context) = Context::new(trace_id, note.span_id) else { continue };
            if self.following.len() >= TRACKED_MAX {
                return;
            }
            let (entry_id, since) = ((Term(note.term), LogIndex(note.index)), Instant::now());
            // The leader may send a note twice.
            if !self.following.iter().any(|known| known.context == context) {
                self.following.push(TracedEntry { entry_id, context, since, is_logged: false });
            }
        }
    }

    /// Starts an `append` span for each traced entry in `write`. On the leader, `followers` lists
    /// the recipients of the entries.
    #[cold]
    pub(crate) fn logged(
        &mut self,
        write: &LogWrite,
        followers: impl Fn() -> Vec<Follower>,
    ) -> Vec<Span> {
        let mut appends = Vec::new();
        // This write only moves old entries to the end of the log, so no request waits for it.
        if write.ready.is_none() {
            return appends;
        }
        for entry in &write.entries {
            let entry_id = (entry.term, entry.index);
            for entry in self.following.iter_mut().filter(|entry| entry.entry_id == entry_id) {
                entry.is_logged = true;
                let append = self.tracer.child_of(entry.context, "append", Kind::Server);
                appends.extend(append.map(|span| with_entry_id(span, entry_id)));
            }
            let is_wanted = self.leading.iter().any(|mutation| mutation.entry_id.is_none());
            if is_wanted && entry.kind == EntryKind::Command {
                self.proposed(entry_id, &entry.data, &followers, &mut appends);
            }
        }
        appends
    }

    /// Starts the replication spans of the traced mutations in a new entry of this leader.
    fn proposed(
        &mut self,
        entry_id: LogEntryId,
        data: &[u8],
        followers: impl Fn() -> Vec<Follower>,
        appends: &mut Vec<Span>,
    ) {
        for decoded in decode_all(data).map_while(Result::ok) {
            let key = (decoded.header.session, decoded.header.seq);
            let waits =
                |mutation: &&mut TracedMutation| mutation.entry_id.is_none() && mutation.key == key;
            let Some(mutation) = self.leading.iter_mut().find(waits) else { continue };
            mutation.entry_id = Some(entry_id);
            // Replacing `step` ends the `propose` span.
            let context = mutation.context;
            let child = |name| self.tracer.child_of(context, name, Kind::Internal);
            mutation.step = child("commit");
            appends.extend(child("append").map(|span| with_entry_id(span, entry_id)));
            for Follower { id, node, active } in followers() {
                let name = format!("replicate {node}");
                let Some(span) = self.tracer.child_of(context, name, Kind::Client) else { return };
                let mut span = span.with("cinderblock.node", node.to_string());
                if !active {
                    span.error("the replica has not responded recently");
                    continue;
                }
                let sent = span.context();
                let [high, low] = halves(sent.trace_id());
                let note = TraceNote {
                    term: entry_id.0.0,
                    index: entry_id.1.0,
                    trace_id_high: high,
                    trace_id_low: low,
                    span_id: sent.span_id(),
                };
                if self.notes.len() < TRACKED_MAX {
                    self.notes.push((id, note));
                }
                mutation.replicate.push((id, span));
            }
        }
    }

    /// The notes to send with the next entries.
    pub(crate) const fn notes(&mut self) -> &mut Vec<(ReplicaId, TraceNote)> {
        &mut self.notes
    }

    /// Ends the spans of entries that were committed, applied or acknowledged in the step from
    /// `began` to `ended`. On the leader, `peers` returns the progress of the followers.
    #[cold]
    pub(crate) fn stepped(
        &mut self,
        now: RaftSummary,
        peers: impl FnOnce() -> Vec<PeerStatus>,
        (began, ended): (SystemTime, SystemTime),
    ) {
        if now.role != Role::Leader {
            self.notes.clear();
            for mut mutation in self.leading.drain(..) {
                let open = mutation.replicate.iter_mut().map(|(_, span)| span);
                open.chain(&mut mutation.step).for_each(|span| span.error("leadership was lost"));
            }
        }
        let is_sent = |mutation: &TracedMutation| !mutation.replicate.is_empty();
        let peers = if self.leading.iter().any(is_sent) { peers() } else { Vec::new() };
        let apply = |parent: Context| {
            let span = self.tracer.child_since(parent, "apply", Kind::Internal, began);
            drop(span.map(|span| span.until(ended)));
        };
        self.leading.retain_mut(|mutation| {
            let Some((_, index)) = mutation.entry_id else { return true };
            if now.committed >= index
                && let Some(commit) = mutation.step.take()
            {
                drop(commit.until(began));
            }
            if now.applied >= index && !mutation.is_applied {
                mutation.is_applied = true;
                apply(mutation.context);
            }
            let has = |id: ReplicaId| {
                peers.iter().any(|peer| peer.replica == id && peer.matched >= index)
            };
            mutation.replicate.retain(|(id, _)| !has(*id));
            !mutation.is_applied || is_sent(mutation)
        });
        self.following.retain(|entry| {
            let is_applied = entry.is_logged && now.applied >= entry.entry_id.1;
            if is_applied {
                apply(entry.context);
            }
            !is_applied
        });
    }

    /// Stops tracking mutations that are older than [`TRACKED_FOR`].
    #[cold]
    pub(crate) fn expire(&mut self) {
        self.following.retain(|entry| entry.since.elapsed() < TRACKED_FOR);
        self.leading.retain_mut(|mutation| {
            let stays = mutation.since.elapsed() < TRACKED_FOR;
            if !stays {
                let open = mutation.replicate.iter_mut().map(|(_, span)| span);
                let late = |span: &mut Span| span.error("tracing timed out after 10 s");
                open.chain(&mut mutation.step).for_each(late);
            }
            stays
        });
        if self.leading.is_empty() {
            self.notes.clear();
        }
    }
}

fn with_entry_id(span: Span, (term, index): LogEntryId) -> Span {
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    span.with("cinderblock.log.term", number(term.0)).with("cinderblock.log.index", number(index.0))
}

/// Ends the `append` spans of a durable batch, and adds an `fsync` span to each. The batch combined
/// `jobs` log writes with `bytes` of entry data.
#[cold]
pub(crate) fn written(
    appends: Vec<Span>,
    (started, ended): (Instant, Instant),
    bytes: usize,
    jobs: usize,
) {
    let number = |value: usize| i64::try_from(value).unwrap_or(i64::MAX);
    let (started, ended) = (time_of(started), time_of(ended));
    for append in appends {
        let fsync = append.child_since("fsync", started).until(ended);
        drop(
            fsync
                .with("cinderblock.log.batch.bytes", number(bytes))
                .with("cinderblock.log.batch.writes", number(jobs)),
        );
        drop(append.until(ended));
    }
}
