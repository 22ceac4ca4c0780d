//! The leases under which front ends read from a follower.
//!
//! ```text
//!  request ──▶ delayed until its leases have ended ──▶ proposed ──▶ applied
//!              └────────────── none of these leases is renewed ───────────┘
//! ```
//!
//! A request waits before its proposal, because a follower can apply an entry before the leader.
//! Delayed requests keep their order. Those that affect no session pass them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use nbd_consensus::{Input, ReadMode, Ticket, Timestamp};
use nbd_model::read_lease::Affected;
use nbd_model::{
    EntryId, Epoch, MembershipChange, ReadLease, ReplicaId, SessionId, SessionInfo, VolumeId,
    decode_all,
};
use nbd_planted::{Fault, is_planted};

use super::ShardReplica;
use crate::event::{Actions, ReplicaReply};
use crate::limits::DELAYED_REQUESTS_MAX;
use crate::packer::Packer;

/// A request that could break a read lease.
#[derive(Debug)]
pub(super) enum Request<R> {
    Command(Bytes, R),
    Change(MembershipChange, R),
    Transfer(ReplicaId),
}

/// The leases that this replica has granted, and the requests that conflict with leases.
#[derive(Debug)]
pub(super) struct ReadLeases<R> {
    granted: BTreeMap<SessionId, Granted>,
    /// When `granted` is next cleared of the leases that have ended.
    next_sweep: Timestamp,
    /// No lease in `granted` ends later.
    last_end: Timestamp,
    delayed: VecDeque<(Vec<Affected>, Request<R>)>,
    /// The admitted requests. Each is over once no ticket up to its own is pending. A request has
    /// no ticket before its proposal.
    unapplied: VecDeque<(Vec<Affected>, Option<Ticket>)>,
    /// See [`ReadLease::changed`]. It counts only in its own term.
    changed: EntryId,
}

#[derive(Debug)]
struct Granted {
    session: SessionInfo,
    /// The session's volume, or the volume of its snapshot.
    volume: VolumeId,
    until: Timestamp,
}

impl Granted {
    fn is_among(&self, affected: &[Affected]) -> bool {
        let SessionInfo { id, volume: export, owner, .. } = self.session;
        affected.iter().any(|affected| match *affected {
            Affected::Session(session) => session == id,
            Affected::Predecessors(of) => {
                of.node == owner.node && of.incarnation > owner.incarnation
            }
            Affected::Export(volume) => volume == export,
            Affected::WithSnapshots(volume) => volume == self.volume,
            Affected::All => true,
        })
    }
}

impl<R> ReadLeases<R> {
    pub(super) fn new() -> Self {
        Self {
            granted: BTreeMap::new(),
            next_sweep: Timestamp::default(),
            last_end: Timestamp::default(),
            delayed: VecDeque::new(),
            unapplied: VecDeque::new(),
            changed: EntryId::default(),
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.delayed.len() < DELAYED_REQUESTS_MAX
    }

    /// Returns the command if it may be proposed now. Otherwise keeps it for a later step.
    pub(super) fn admit(&mut self, now: Timestamp, command: Bytes, reply: R) -> Option<(Bytes, R)> {
        let affected: Vec<_> =
            decode_all(&command).filter_map(|it| it.ok()?.parse(&command)?.affected()).collect();
        if affected.is_empty() {
            return Some((command, reply));
        }
        let must_wait = !self.delayed.is_empty() || self.is_leased(now, &affected);
        if must_wait && !is_planted(Fault::FencedReadsOn) {
            self.delayed.push_back((affected, Request::Command(command, reply)));
            return None;
        }
        self.begin_change(affected);
        Some((command, reply))
    }

    /// Queues a request that ends the leader's own lease. Without leases, it runs in this step.
    pub(super) fn delay(&mut self, request: Request<R>) {
        self.delayed.push_back((vec![Affected::All], request));
    }

    /// Refuses these leases until all that is queued for the log has been applied.
    pub(super) fn begin_change(&mut self, affected: Vec<Affected>) {
        self.unapplied.push_back((affected, None));
    }

    /// The recipients of the delayed requests.
    pub(super) fn close(self) -> impl Iterator<Item = R> {
        self.delayed.into_iter().filter_map(|(_, request)| match request {
            Request::Command(_, reply) | Request::Change(_, reply) => Some(reply),
            Request::Transfer(_) => None,
        })
    }

    fn is_leased(&self, now: Timestamp, affected: &[Affected]) -> bool {
        self.granted.values().any(|lease| now < lease.until && lease.is_among(affected))
    }

    fn is_changing(&self, lease: &Granted) -> bool {
        self.delayed.iter().any(|(affected, _)| lease.is_among(affected))
            || self.unapplied.iter().any(|(affected, _)| lease.is_among(affected))
    }
}

impl<R> ShardReplica<R> {
    /// Gives the rest of the leader's lease to a single writer, or to the reader of a snapshot.
    ///
    /// In the read mode `quorum`, the lease has no time. It then counts only if the caller has
    /// passed a barrier since the front end asked.
    pub fn grant_read_lease(
        &mut self,
        now: Timestamp,
        id: SessionId,
        epoch: Epoch,
    ) -> Option<ReadLease> {
        let (summary, reader) = (self.group.summary(), self.writer.reader());
        let session = reader.session(id).filter(|open| open.epoch == epoch)?;
        let volume = reader.volume_snapshot(session.volume).map_or(session.volume, |it| it.volume);
        let mut lease = Granted { session, volume, until: now };
        if !summary.serving || !reader.is_exclusive(id) || self.leases.is_changing(&lease) {
            return None;
        }
        if self.leases.changed.term != summary.term {
            self.leases.changed = EntryId { index: self.writer.applied(), term: summary.term };
        }
        let changed = self.leases.changed;
        if self.group.read_mode() == ReadMode::Quorum {
            return Some(ReadLease { time: Duration::ZERO, changed });
        }
        // A single voter has an endless lease, but leads again at once after a restart.
        lease.until = self.read_lease().filter(|until| *until != Timestamp::MAX)?;
        // The clock of the front end may be 10 % slower.
        let time = Duration::from_nanos(lease.until.0.saturating_sub(now.0) / 10 * 9);
        if time.is_zero() {
            return None;
        }
        self.leases.last_end = self.leases.last_end.max(lease.until);
        self.group.share_lease(self.leases.last_end);
        self.leases.granted.insert(id, lease);
        Some(ReadLease { time, changed })
    }

    /// Ends a lease early. The front end must have stopped reading in all epochs up to `epoch`.
    pub fn return_read_lease(&mut self, id: SessionId, epoch: Epoch) {
        let leases = &mut self.leases;
        if leases.granted.get(&id).is_some_and(|lease| lease.session.epoch <= epoch) {
            leases.granted.remove(&id);
            leases.last_end = leases.granted.values().map(|it| it.until).max().unwrap_or_default();
            self.group.share_lease(leases.last_end);
        }
    }

    /// The time until all granted leases have ended. A leadership transfer waits so long.
    #[must_use]
    pub const fn read_leases_left(&self, now: Timestamp) -> Duration {
        Duration::from_nanos(self.leases.last_end.0.saturating_sub(now.0))
    }

    /// Whether nothing is known against this replica's data. Each read as a follower needs this,
    /// and the checks of [`nbd_store::ShardReader::begin_follower_read`].
    #[must_use]
    pub fn serves_follower_reads(&self) -> bool {
        let is_in_resync = self.is_installing() || self.group.summary().applied < self.offered;
        let is_suspect = self.is_stopped || self.is_silent() || self.is_unchecked_copy();
        !is_suspect && (!is_in_resync || is_planted(Fault::ResyncServes))
    }

    /// Continues the delayed requests whose leases have ended. A follower refuses them at once.
    pub(super) fn release_delayed(&mut self, now: Timestamp, actions: &mut Actions<R>) {
        if !self.leases.granted.is_empty() && now >= self.leases.next_sweep {
            self.leases.granted.retain(|_, lease| now < lease.until);
            self.leases.next_sweep = self.leases.last_end;
        }
        while let Some((affected, request)) = self.leases.delayed.pop_front() {
            if self.leads() && self.leases.is_leased(now, &affected) {
                return self.leases.delayed.push_front((affected, request));
            }
            self.leases.begin_change(affected);
            match request {
                Request::Command(command, reply) if self.leads() => {
                    let mut packer = Packer::new(now);
                    packer.add(command, reply);
                    self.waiting.extend(packer.finish());
                }
                Request::Command(_, reply) => {
                    let leader = self.group.leadership().leader;
                    actions.answers.push((reply, ReplicaReply::NotLeader(leader)));
                }
                Request::Change(change, reply) => self.propose_change(now, change, reply, actions),
                Request::Transfer(to) => self.step_group(now, Input::TransferLeader(to), actions),
            }
        }
    }

    /// Permits the leases again that applied requests have affected.
    pub(super) fn settle_changes(&mut self) {
        let ReadLeases { unapplied, changed, .. } = &mut self.leases;
        if self.waiting.is_empty() {
            for (_, ticket) in unapplied.iter_mut().rev().take_while(|it| it.1.is_none()) {
                *ticket = Some(Ticket(self.next_ticket));
            }
        }
        let is_over = |last: Ticket| self.proposed.keys().all(|pending| *pending > last);
        while unapplied.pop_front_if(|(_, ticket)| ticket.is_some_and(is_over)).is_some() {
            changed.index = self.writer.applied();
        }
    }
}
