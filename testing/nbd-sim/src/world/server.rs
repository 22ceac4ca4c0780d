//! Handles the requests of front ends at a node: attachments, mutations and reads.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use nbd_consensus::Role;
use nbd_model::command::needs_own_entry;
use nbd_model::{
    CommandKind, Epoch, Outcome, Owner, Rejection, ReplicaId, SessionId, ShardId, VolumeId,
    encode_open_session,
};
use nbd_planted::{Fault, is_planted};
use nbd_session::{Query, QueryId};
use nbd_shard::{ReplicaEvent, ReplicaReply};
use nbd_store::{ReadError, ReservationKind, ReservationResult, SpaceReservation};

use super::{Message, MutationKey, ReadJob, RefusalReason, ReplyTo, ScheduledEvent, World, code};
use crate::failure::FailureKind;
use crate::history::SECTOR_BYTES;
use crate::network::{ConnectionId, Packet, Side};

/// A session's connection to this node.
#[derive(Debug)]
pub(super) struct Attachment {
    pub(super) shard: ShardId,
    volume: VolumeId,
    pub(super) session: SessionId,
    pub(super) epoch: Epoch,
    /// The command that opens the session has been applied.
    open: bool,
}

impl World {
    pub(super) fn on_request(&mut self, connection: ConnectionId, packet: Packet<Message>) {
        let Some(n) = self.network.host(connection, Side::Server) else { return };
        if self.nodes.get(n).is_none_or(|node| node.running.is_none()) {
            // The node is down, so the connection is refused.
            self.close_server_side(n, connection);
            return;
        }
        let message = match packet {
            Packet::Data(message) => message,
            Packet::Closed => {
                self.close_server_side(n, connection);
                return;
            }
        };
        match message {
            Message::Hello { shard, session, epoch, volume, owner } => {
                self.on_hello(n, connection, shard, (session, epoch), volume, owner);
            }
            Message::Mutation { seq, command } => self.on_mutation(n, connection, seq, command),
            Message::Query { id, query } => self.on_query(n, connection, id, query),
            Message::AskLease(id) => self.grant_lease(n, connection, id, false),
            Message::Run { shard, command } => {
                let group = self.nodes[n].group(shard).filter(|_| needs_own_entry(&command));
                let _snapshot = group.map(|group| Arc::clone(&group.snapshots_in_flight));
                self.propose(n, shard, command, ReplyTo::Run { connection, _snapshot });
            }
            _ => unreachable!("front ends do not answer"),
        }
    }

    pub(super) fn close_server_side(&mut self, n: usize, connection: ConnectionId) {
        if let Some(running) = self.nodes.get_mut(n).and_then(|node| node.running.as_mut()) {
            running.attachments.remove(&connection);
        }
        self.send_packet(connection, Side::Client, Packet::Closed);
        self.network.close(connection, Side::Server);
    }

    fn on_hello(
        &mut self,
        n: usize,
        connection: ConnectionId,
        shard: ShardId,
        (session, epoch): (SessionId, Epoch),
        volume: VolumeId,
        owner: Owner,
    ) {
        let Some(running) = &mut self.nodes[n].running else { return };
        let attachment = Attachment { shard, volume, session, epoch, open: false };
        running.attachments.insert(connection, attachment);
        let command = encode_open_session(session, epoch, volume, owner);
        if running.groups.contains_key(&shard) {
            self.propose(n, shard, command, ReplyTo::Open(connection));
        } else {
            self.refuse(n, connection, RefusalReason::NotLeader(None));
        }
    }

    pub(super) fn on_opened(&mut self, n: usize, connection: ConnectionId, answer: ReplicaReply) {
        match answer {
            ReplicaReply::Outcome(Outcome::SessionOpened | Outcome::SessionReplaced) => {
                let running = self.nodes[n].running.as_mut();
                let Some(attachment) = running.and_then(|r| r.attachments.get_mut(&connection))
                else {
                    return;
                };
                attachment.open = true;
                self.send_packet(connection, Side::Client, Packet::Data(Message::Attached));
            }
            ReplicaReply::Outcome(Outcome::Rejected(rejection)) => {
                self.refuse(n, connection, RefusalReason::Rejected(code(rejection)));
            }
            ReplicaReply::NotLeader(leader) => self.refuse_not_leading(n, connection, leader),
            _ => self.refuse(n, connection, RefusalReason::Lost),
        }
    }

    fn refuse_not_leading(
        &mut self,
        n: usize,
        connection: ConnectionId,
        leader: Option<ReplicaId>,
    ) {
        let running = self.nodes[n].running.as_ref();
        let shard = running.and_then(|r| r.attachments.get(&connection)).map(|a| a.shard);
        // If the attachment is gone, the shard does not matter.
        let shard = shard.unwrap_or(ShardId(0));
        let host = leader.and_then(|id| self.replica_nodes.get(&(shard, id)).copied());
        self.refuse(n, connection, RefusalReason::NotLeader(host));
    }

    fn refuse(&mut self, n: usize, connection: ConnectionId, refusal: RefusalReason) {
        self.send_packet(connection, Side::Client, Packet::Data(Message::Refused(refusal)));
        self.close_server_side(n, connection);
    }

    fn on_mutation(&mut self, n: usize, connection: ConnectionId, seq: u64, command: Bytes) {
        let Some(running) = &self.nodes[n].running else { return };
        let Some(attachment) = running.attachments.get(&connection) else { return };
        if !attachment.open {
            return;
        }
        let Attachment { shard, session, epoch, .. } = *attachment;
        match self.reserve_space(n, shard, &command) {
            Some(reservation) => {
                let of = MutationKey { connection, shard, session, epoch, seq };
                let reply = ReplyTo::Mutation { of, _reservation: Some(reservation) };
                self.propose(n, shard, command, reply);
            }
            None => {
                self.send_packet(connection, Side::Client, Packet::Data(Message::NoSpace { seq }));
            }
        }
    }

    /// Reserves space for a mutation, with one checkpoint if necessary.
    fn reserve_space(
        &mut self,
        n: usize,
        shard: ShardId,
        command: &Bytes,
    ) -> Option<SpaceReservation> {
        let Some(Ok(decoded)) = nbd_model::decode_all(command).next() else {
            unreachable!("front ends send commands")
        };
        let header = decoded.header;
        let kind = match header.kind {
            CommandKind::Write => ReservationKind::Write,
            CommandKind::WriteZeroes => ReservationKind::WriteZeroes { no_hole: header.no_hole },
            _ => ReservationKind::Trim,
        };
        let running = self.nodes[n].running.as_ref()?;
        if Arc::strong_count(&running.groups.get(&shard)?.snapshots_in_flight) > 1 {
            // An exact count would miss the snapshot. The service waits, and this node refuses.
            return running.space.try_reserve_shared(header.offset, header.length, kind);
        }
        for is_last in [false, true] {
            let running = self.nodes[n].running.as_ref()?;
            let reader = running.groups.get(&shard)?.reader.clone();
            match reader.stored().reserve(header.volume, header.offset, header.length, kind) {
                Ok(ReservationResult::Reserved(reservation)) => return Some(reservation),
                Ok(ReservationResult::NeedCheckpoint) if !is_last => self.checkpoint(n),
                Ok(_) | Err(_) => return None,
            }
        }
        None
    }

    pub(super) fn on_mutated(&mut self, n: usize, of: MutationKey, answer: ReplicaReply) {
        let MutationKey { connection, shard, session, epoch, seq } = of;
        if answer == ReplicaReply::Outcome(Outcome::Done)
            && !self.ledger.is_done(shard, session, epoch, seq)
        {
            self.fail(FailureKind::WronglyAccepted { session, epoch, seq });
            return;
        }
        match answer {
            ReplicaReply::Outcome(outcome) => {
                self.send_position(n, shard, connection);
                let message = Message::MutationDone { seq, outcome };
                self.send_packet(connection, Side::Client, Packet::Data(message));
            }
            // The attachment's other in-flight requests would fail too.
            _ => self.close_server_side(n, connection),
        }
    }

    fn on_query(&mut self, n: usize, connection: ConnectionId, id: QueryId, query: Query) {
        let Query::Read { offset, len, .. } = query else { return };
        self.read_piece(n, connection, id, offset..offset + len);
    }

    /// Starts reading the first piece of the range `rest`.
    fn read_piece(&mut self, n: usize, connection: ConnectionId, id: QueryId, rest: Range<u64>) {
        let Some(running) = &self.nodes[n].running else { return };
        let Some(attachment) = running.attachments.get(&connection) else { return };
        if !attachment.open {
            return;
        }
        let (shard, volume) = (attachment.shard, attachment.volume);
        let Some(group) = running.groups.get(&shard) else { return };
        let Range { start: offset, end } = rest;
        let piece = self.profile.piece_sectors * SECTOR_BYTES;
        let len = (piece - offset % piece).min(end - offset);
        let job = ReadJob { connection, id, shard, volume, offset, len, end, leased: true };
        // The time of the last tick suffices, because the lease is checked again after the read.
        let has_lease = group.replica.read_lease().is_some_and(|until| running.coarse < until);
        if has_lease && (self.profile.shares_lease || group.reader.is_exclusive(attachment.session))
        {
            let session = attachment.session;
            if !self.profile.shares_lease && self.ledger.is_waiting(volume, session) {
                self.fail(FailureKind::WaitingReadLeased(session));
            }
            self.count("reads under a lease");
            self.begin_read(n, job);
        } else {
            self.count("reads behind a barrier");
            let job = ReadJob { leased: false, ..job };
            self.step(n, shard, ReplicaEvent::Barrier(ReplyTo::Barrier(job)));
        }
    }

    fn begin_read(&mut self, n: usize, job: ReadJob) {
        let (incarnation, wait) = (self.nodes[n].incarnation, self.read_delay());
        let wait = wait + self.slow_disk_delay(n);
        self.schedule.after(wait, ScheduledEvent::Read { node: n, incarnation, job });
    }

    pub(super) fn on_barrier(&mut self, n: usize, job: ReadJob, answer: ReplicaReply) {
        match answer {
            ReplicaReply::Ready => self.begin_read(n, job),
            _ => self.close_server_side(n, job.connection),
        }
    }

    pub(super) fn on_read(&mut self, n: usize, incarnation: u32, job: ReadJob) {
        if self.nodes[n].incarnation != incarnation {
            return;
        }
        let Some(running) = &self.nodes[n].running else { return };
        let Some(group) = running.groups.get(&job.shard) else { return };
        let mut buffer = BytesMut::zeroed(usize::try_from(job.len).unwrap_or_default());
        let reader = group.reader.clone();
        let bytes = match self.read_or_fill_lost(&reader, job.volume, job.offset, &mut buffer) {
            Ok(()) => Some(buffer.freeze()),
            Err(error @ ReadError::Corrupt { volume, block, .. }) => {
                self.check_damage_is_expected(n, &error);
                self.count("damaged blocks found");
                self.repair_block(n, job.shard, volume, block);
                None
            }
            Err(_) => None,
        };
        let wait = self.read_delay();
        self.schedule.after(wait, ScheduledEvent::ReadDone { node: n, incarnation, job, bytes });
    }

    pub(super) fn on_read_done(
        &mut self,
        n: usize,
        incarnation: u32,
        job: ReadJob,
        bytes: Option<Bytes>,
    ) {
        if self.nodes[n].incarnation != incarnation {
            return;
        }
        let now = self.schedule.now();
        let local = self.nodes[n].clock.read(now);
        let Some(running) = &self.nodes[n].running else { return };
        let Some(group) = running.groups.get(&job.shard) else { return };
        let lease = group.replica.read_lease();
        let holds = lease.is_some_and(|until| local < until.0)
            || is_planted(Fault::LeaseNotCheckedAfterRead);
        if job.leased && !holds {
            self.count("leases lost during a read");
            let shard = job.shard;
            let job = ReadJob { leased: false, ..job };
            self.step(n, shard, ReplicaEvent::Barrier(ReplyTo::Barrier(job)));
            return;
        }
        let ReadJob { connection, id, offset, len, end, .. } = job;
        let rest = offset + len..end;
        let more = bytes.is_some() && !rest.is_empty();
        self.send_packet(connection, Side::Client, Packet::Data(Message::ReadPiece { id, bytes }));
        if more {
            self.read_piece(n, connection, id, rest);
        }
    }

    pub(super) fn on_command_done(
        &mut self,
        n: usize,
        connection: ConnectionId,
        answer: ReplicaReply,
    ) {
        let message = match answer {
            ReplicaReply::Outcome(outcome) => Message::CommandDone(outcome),
            ReplicaReply::NotLeader(leader) => {
                let replica_nodes = &self.replica_nodes;
                // One-shot connections do not record their shard. The result is only a hint, so any
                // shard will do.
                let host = leader.and_then(|id| {
                    replica_nodes.iter().find(|((_, of), _)| *of == id).map(|(_, node)| *node)
                });
                Message::Refused(RefusalReason::NotLeader(host))
            }
            _ => Message::Refused(RefusalReason::Lost),
        };
        self.send_packet(connection, Side::Client, Packet::Data(message));
        self.close_server_side(n, connection);
    }

    /// The node of the serving leader with the highest term, if any. An older leader may not know
    /// yet that it was deposed.
    pub(super) fn leader_of(&self, shard: ShardId) -> Option<usize> {
        let leads = |n: &usize| {
            let running = self.nodes[*n].running.as_ref()?;
            let brief = running.groups.get(&shard)?.replica.summary();
            (brief.role == Role::Leader && brief.serving).then_some(brief.term)
        };
        (0..self.nodes.len()).filter(|n| leads(n).is_some()).max_by_key(leads)
    }
}

/// Decodes a rejection from a message.
pub(super) const fn rejection(code: u8) -> Rejection {
    match Rejection::from_u8(code) {
        Some(rejection) => rejection,
        None => Rejection::BadCommand,
    }
}
