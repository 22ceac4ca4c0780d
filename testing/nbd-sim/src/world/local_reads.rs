//! Read leases, and reads from the follower on a front end's machine.
//!
//! Every session asks for leases, so the leader alone must refuse those that are not exclusive. No
//! partition separates a load balancer from the node beside it. A follower can thus be cut off from
//! a leader that still renews the leases of its readers.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use nbd_consensus::Timestamp;
use nbd_model::limits::to_usize;
use nbd_model::{EntryId, Epoch, SessionId, ShardId};
use nbd_session::local_reads::RENEWAL;
use nbd_session::{AttachmentState, LocalReads, Query, QueryId, ReadRoute};
use nbd_shard::ReplicaEvent;

use super::server::Attachment;
use super::{Message, ReplyTo, ScheduledEvent, World};
use crate::failure::FailureKind;
use crate::history::SECTOR_BYTES;
use crate::network::{ConnectionId, Packet, Side};

/// A read at a follower, which answers one piece after the other.
#[derive(Debug, Clone, Copy)]
pub(super) struct FollowerRead {
    attachment: (SessionId, Epoch),
    id: QueryId,
    needed: EntryId,
}

impl World {
    /// The leader's answer to a request for a lease.
    pub(super) fn grant_lease(
        &mut self,
        n: usize,
        connection: ConnectionId,
        id: QueryId,
        is_confirmed: bool,
    ) {
        let now = Timestamp(self.nodes[n].clock.read(self.schedule.now()));
        let Some(running) = &mut self.nodes[n].running else { return };
        let Some(&Attachment { shard, session, epoch, .. }) = running.attachments.get(&connection)
        else {
            return;
        };
        let Some(group) = running.groups.get_mut(&shard) else { return };
        let lease = group.replica.grant_read_lease(now, session, epoch);
        if !is_confirmed && lease.is_some_and(|lease| lease.time.is_zero()) {
            return self.step(n, shard, ReplicaEvent::Barrier(ReplyTo::Lease(connection, id)));
        }
        self.send_position(n, shard, connection);
        self.send_packet(connection, Side::Client, Packet::Data(Message::Lease(id, lease)));
    }

    pub(super) fn send_position(&mut self, n: usize, shard: ShardId, connection: ConnectionId) {
        if let Some(group) = self.nodes[n].group(shard).filter(|_| self.profile.local_reads) {
            let position = Message::Position(group.reader.applied());
            self.send_packet(connection, Side::Client, Packet::Data(position));
        }
    }

    /// The state of a client's local reads, while it is attached.
    pub(super) fn local_reads(&mut self, client: usize) -> Option<&mut LocalReads> {
        let link = self.clients[client].link.as_mut()?;
        let is_attached = matches!(link.session.attachment(), AttachmentState::Attached(_));
        link.local.as_mut().filter(|_| is_attached)
    }

    pub(super) fn route_read(&mut self, client: usize, id: QueryId, range: Range<u64>) {
        let now = self.front_time(client);
        let Some(local) = self.local_reads(client) else {
            return self.send_read(client, id, ReadRoute::Leader);
        };
        let (route, has_lease) = (local.begin(now, id, range), local.has_lease(now));
        if local.take_renewal(now) {
            self.ask_for_lease(client, RENEWAL);
        }
        if has_lease
            && self.is_replaced(client)
            && !self.profile.stops_clocks
            && let Some((session, _)) = self.attachment_of(client)
            && !self.ledger.is_open(session)
        {
            self.fail(FailureKind::LeaseOutlivesSession(session));
        }
        self.send_read(client, id, route);
    }

    pub(super) fn note_for_local_reads(&mut self, client: usize, message: &Message) {
        let now = self.front_time(client);
        let Some(local) = self.local_reads(client) else { return };
        match *message {
            Message::MutationDone { seq, .. } | Message::NoSpace { seq } => local.answered(seq),
            Message::Position(index) => local.leader_reached(index),
            Message::Lease(id, lease) => {
                for (id, route) in local.granted(now, id, lease) {
                    self.send_read(client, id, route);
                }
            }
            _ => {}
        }
    }

    pub(super) fn check_follower(&mut self, client: usize) {
        let now = self.front_time(client);
        let overdue = self.local_reads(client).filter(|local| local.is_overdue(now));
        for id in overdue.map(LocalReads::end_all).unwrap_or_default() {
            self.send_read(client, id, ReadRoute::Leader);
        }
    }

    pub(super) fn on_follower_read(&mut self, n: usize, client: usize, read: FollowerRead) {
        let (bytes, wait) = (self.read_as_follower(n, client, read), self.read_delay());
        let wait = wait + self.slow_disk_delay(n);
        self.schedule.after(wait, ScheduledEvent::FollowerAnswer { client, read, bytes });
    }

    pub(super) fn on_follower_answer(
        &mut self,
        client: usize,
        read: FollowerRead,
        bytes: Option<Bytes>,
    ) {
        let FollowerRead { attachment, id, needed } = read;
        let (now, rest) = (self.front_time(client), self.rest_of(client, id));
        let is_current = self.attachment_of(client) == Some(attachment);
        let Some(local) = self.local_reads(client).filter(|_| is_current) else { return };
        let Some(bytes) = bytes.filter(|_| local.accepts(now, id)) else {
            if local.end(id).is_some() {
                self.count("local reads passed to the leader");
                self.send_read(client, id, ReadRoute::Leader);
            }
            return;
        };
        if matches!(rest, Some(Query::Read { len, .. }) if len == bytes.len() as u64) {
            local.end(id);
            let is_leased = local.has_lease(now);
            self.count(match self.clients[client].snapshot {
                Some(_) => "local reads of snapshots",
                None if is_leased => "local reads under a lease",
                None => "local reads behind a barrier",
            });
        } else {
            self.send_read(client, id, ReadRoute::Follower(needed));
        }
        self.on_piece(client, attachment.1, id, &bytes);
    }

    /// Reads the next piece.
    fn read_as_follower(&mut self, n: usize, client: usize, read: FollowerRead) -> Option<Bytes> {
        let Query::Read { offset, len, .. } = self.rest_of(client, read.id)? else { return None };
        let (at, session) = (&self.clients[client], read.attachment.0);
        let volume = at.snapshot.or(self.volumes[at.volume].id)?;
        let group = self.nodes[n].group(self.volumes[at.volume].shard)?;
        let reader = &group.reader;
        let applied = reader.begin_follower_read(session, volume, read.needed)?;
        let is_in_resync = reader.content_index() > applied
            || group.resync.as_ref().is_some_and(|resync| applied < resync.offer.index);
        if !group.replica.serves_follower_reads() || !reader.confirm_follower_read(session, applied)
        {
            return None;
        }
        let piece = self.profile.piece_sectors * SECTOR_BYTES;
        let mut bytes = vec![0; to_usize(len.min(piece - offset % piece))];
        self.read_or_fill_lost(reader, volume, offset, &mut bytes).ok()?;
        if is_in_resync {
            self.fail(FailureKind::ReadInResync(n));
        }
        Some(bytes.into())
    }

    fn send_read(&mut self, client: usize, id: QueryId, route: ReadRoute) {
        match (route, self.attachment_of(client).zip(self.rest_of(client, id))) {
            (ReadRoute::AskFirst, _) => self.ask_for_lease(client, id),
            (ReadRoute::Wait, _) | (_, None) => {}
            (ReadRoute::Leader, Some((_, rest))) => self.send_query(client, id, rest),
            (ReadRoute::Follower(needed), Some((attachment, _))) => {
                let (node, wait) = (self.node_beside(client), self.read_delay());
                let read = FollowerRead { attachment, id, needed };
                self.schedule.after(wait, ScheduledEvent::FollowerRead { node, client, read });
            }
        }
    }

    fn ask_for_lease(&mut self, client: usize, id: QueryId) {
        if let Some(connection) = self.clients[client].link.as_ref().and_then(|it| it.connection) {
            self.send_packet(connection, Side::Server, Packet::Data(Message::AskLease(id)));
        }
    }

    fn attachment_of(&self, client: usize) -> Option<(SessionId, Epoch)> {
        self.clients[client].link.as_ref().map(|link| (link.session.id(), link.session.epoch()))
    }

    fn rest_of(&self, client: usize, id: QueryId) -> Option<Query> {
        self.clients[client].link.as_ref()?.session.rest_of(id)
    }

    fn node_beside(&self, client: usize) -> usize {
        self.fronts[self.clients[client].front].host % self.nodes.len()
    }

    fn front_time(&self, client: usize) -> Duration {
        Duration::from_nanos(self.nodes[self.node_beside(client)].clock.read(self.schedule.now()))
    }
}
