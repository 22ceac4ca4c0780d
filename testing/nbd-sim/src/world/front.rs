//! Front ends, which hold the sessions of clients and find the leader.

use std::collections::BTreeMap;

use bytes::Bytes;
use nbd_model::{
    Epoch, Outcome, Owner, Rejection, SessionId, ShardId, encode_close_session,
    encode_create_volume, encode_end_sessions,
};
use nbd_planted::{Fault, is_planted};
use nbd_session::{
    AttachmentState, ClientSession, LocalReads, MutationResult, PieceResult, Query, QueryId,
};
use rand::RngExt;

use super::cuts::SentCall;
use super::server::rejection;
use super::writers::PendingClaim;
use super::{Message, RefusalReason, ScheduledEvent, World};
use crate::failure::FailureKind;
use crate::history::{OperationId, SECTOR_BYTES};
use crate::network::{ConnectionId, Host, Packet, Side};
use crate::random::Draw;
use crate::time::{MILLISECOND, Nanos, SimTime};

/// How long an attempt to attach may take.
const ATTACH_TIMEOUT: Nanos = 400 * MILLISECOND;

/// Interval for checking whether an attachment still answers.
const WATCH_INTERVAL: Nanos = 150 * MILLISECOND;

/// How long an attachment with in-flight requests may be silent.
const SILENCE_MAX: Nanos = 500 * MILLISECOND;

/// How long a single command may take.
const TASK_TIMEOUT: Nanos = 300 * MILLISECOND;

#[derive(Debug)]
pub(super) struct Front {
    pub(super) host: Host,
    pub(super) incarnation: u32,
    pub(super) up: bool,
    /// The presumed leader of each shard.
    presumed_leader: Vec<Host>,
    pub(super) tasks: BTreeMap<u64, Task>,
}

/// A command that belongs to no attachment. It is retried until it has an outcome.
#[derive(Debug)]
pub(super) struct Task {
    shard: ShardId,
    command: Bytes,
    kind: TaskKind,
    connection: Option<ConnectionId>,
    /// Incremented for each scheduled attempt, so that earlier attempts are ignored.
    attempt: u32,
}

#[derive(Debug)]
pub(super) enum TaskKind {
    CreateVolume(usize),
    /// The volume grows back afterwards.
    Shrink(usize),
    Grow(usize),
    /// The volume is recreated afterwards.
    DeleteVolume(usize),
    EndSessions,
    Claim(PendingClaim),
    OpenReader(PendingClaim),
    HoldRight,
    Cut(Box<SentCall>),
    /// A command that may be rejected. Its success is counted under this name.
    OfUser(&'static str),
    /// Closing the session fences these operations.
    CloseSession(Vec<OperationId>),
}

/// A client's session at its front end.
#[derive(Debug)]
pub(super) struct FrontSession {
    pub(super) session: ClientSession<OperationId>,
    pub(super) connection: Option<ConnectionId>,
    /// Belongs to the last attachment.
    pub(super) local: Option<LocalReads>,
    /// The session has been attached at least once.
    pub(super) opened: bool,
    /// When the last message from the attachment arrived.
    last_received: SimTime,
    /// The pieces received so far for each incomplete read.
    partial_reads: BTreeMap<OperationId, Vec<u8>>,
    /// Abandoned connections, with the epochs of their attachments. Used only by the planted fault
    /// that forwards stale replies.
    abandoned: Vec<(ConnectionId, Epoch)>,
}

impl World {
    pub(super) fn make_fronts(&mut self) {
        let hosts = self.profile.nodes + self.profile.balancers;
        for host in 0..hosts {
            let presumed_leader = vec![0; self.profile.shards as usize];
            let tasks = BTreeMap::new();
            self.fronts.push(Front { host, incarnation: 1, up: true, presumed_leader, tasks });
        }
        for volume in 0..self.volumes.len() {
            let at = &self.volumes[volume];
            let size = self.profile.sectors * SECTOR_BYTES;
            let Ok(command) = encode_create_volume(&at.name, size, "") else {
                unreachable!("the names of the world's volumes are short")
            };
            let (shard, front) = (at.shard, self.profile.nodes);
            self.add_task(front, shard, command, TaskKind::CreateVolume(volume));
        }
    }

    pub(super) fn owner(&self, front: usize) -> Owner {
        Owner { node: 1_000 + front as u64, incarnation: u64::from(self.fronts[front].incarnation) }
    }

    /// Begins a session for a client, at its front end.
    pub(super) fn begin_session(&mut self, client: usize) {
        if self.guests().contains(&client) {
            self.visit(client);
            return;
        }
        if self.profile.migrates && self.arrive(client) {
            return;
        }
        if self.profile.single_writers && self.compete(client) {
            return;
        }
        let id = SessionId(self.workload.rng.random());
        self.attach_session(client, ClientSession::new(id));
    }

    pub(super) fn attach_session(&mut self, client: usize, session: ClientSession<OperationId>) {
        let last_received = self.schedule.now();
        let link = FrontSession {
            session,
            connection: None,
            local: None,
            opened: false,
            last_received,
            partial_reads: BTreeMap::new(),
            abandoned: Vec::new(),
        };
        let at = &mut self.clients[client];
        at.generation += 1;
        at.link = Some(link);
        let generation = at.generation;
        self.schedule.after(0, ScheduledEvent::Attach { client, generation });
        self.schedule.after(WATCH_INTERVAL, ScheduledEvent::CheckAttachment { client, generation });
    }

    fn is_current(&self, client: usize, generation: u32) -> bool {
        let at = &self.clients[client];
        at.generation == generation && at.link.is_some()
    }

    pub(super) fn on_attach(&mut self, client: usize, generation: u32) {
        if !self.is_current(client, generation) {
            return;
        }
        let (front, volume) = (self.clients[client].front, self.clients[client].volume);
        let (shard, id) = (self.volumes[volume].shard, self.volumes[volume].id);
        let Some(volume) = self.clients[client].snapshot.or(id) else {
            self.schedule.after(5 * MILLISECOND, ScheduledEvent::Attach { client, generation });
            return;
        };
        self.close_attachment(client);
        let (owner, host) = (self.owner(front), self.fronts[front].host);
        let target = self.fronts[front].presumed_leader[shard.0 as usize];
        let connection = self.network.open(host, target);
        let Some(link) = &mut self.clients[client].link else { return };
        let epoch = link.session.begin_attach();
        link.connection = Some(connection);
        let session = link.session.id();
        let hello = Message::Hello { shard, session, epoch, volume, owner };
        self.send_packet(connection, Side::Server, Packet::Data(hello));
        let timeout = ScheduledEvent::AttachTimeout { client, generation, epoch };
        self.schedule.after(ATTACH_TIMEOUT, timeout);
    }

    /// Closes a client's connection to the leader.
    pub(super) fn close_attachment(&mut self, client: usize) {
        let forwards = is_planted(Fault::ForwardStaleReply);
        let Some(link) = &mut self.clients[client].link else { return };
        let Some(connection) = link.connection.take() else { return };
        if forwards {
            link.abandoned.push((connection, link.session.epoch()));
        }
        self.send_packet(connection, Side::Server, Packet::Closed);
        if self.rng.chance(300_000) {
            // Delay the packets in transit, so that they can arrive after the session reattaches.
            let wait = self.rng.span(10 * MILLISECOND, 400 * MILLISECOND);
            self.network.hold(connection, self.schedule.now().0 + wait);
        }
        if !forwards {
            self.network.close(connection, Side::Client);
        }
    }

    /// Schedules another attempt to attach after a short delay.
    fn attach_again(&mut self, client: usize, hint: Option<Host>) {
        let at = &self.clients[client];
        let (front, generation) = (at.front, at.generation);
        let shard = self.volumes[at.volume].shard;
        let nodes = self.nodes.len();
        let presumed_leader = &mut self.fronts[front].presumed_leader[shard.0 as usize];
        *presumed_leader = hint.unwrap_or_else(|| self.rng.random_range(0..nodes));
        let wait = self.rng.span(MILLISECOND, 20 * MILLISECOND);
        self.schedule.after(wait, ScheduledEvent::Attach { client, generation });
    }

    pub(super) fn on_attach_timeout(&mut self, client: usize, generation: u32, epoch: Epoch) {
        if !self.is_current(client, generation) {
            return;
        }
        let Some(link) = &mut self.clients[client].link else { return };
        if link.session.attachment() == AttachmentState::Attaching(epoch) {
            link.session.attach_failed(epoch, None);
            self.attach_again(client, None);
        }
    }

    /// Abandons an attachment that has in-flight requests and has been silent for too long.
    pub(super) fn on_check_attachment(&mut self, client: usize, generation: u32) {
        if !self.is_current(client, generation) {
            return;
        }
        self.check_follower(client);
        let now = self.schedule.now();
        let Some(link) = &mut self.clients[client].link else { return };
        let silent = now.0 - link.last_received.0 > SILENCE_MAX && !link.session.is_idle();
        if let AttachmentState::Attached(epoch) = link.session.attachment()
            && silent
        {
            link.session.detached(epoch);
            self.attach_again(client, None);
        }
        self.schedule.after(WATCH_INTERVAL, ScheduledEvent::CheckAttachment { client, generation });
    }

    /// Notifies one side that its connection broke.
    pub(super) fn on_broken(&mut self, connection: ConnectionId, side: Side) {
        match side {
            Side::Client => self.on_reply(connection, Packet::Closed),
            Side::Server => self.on_request(connection, Packet::Closed),
        }
    }

    pub(super) fn on_reply(&mut self, connection: ConnectionId, packet: Packet<Message>) {
        let holds = |link: &FrontSession| link.connection == Some(connection);
        let found = (0..self.clients.len())
            .find(|client| self.clients[*client].link.as_ref().is_some_and(holds));
        match found {
            Some(client) => self.on_attachment_reply(client, packet),
            None => self.on_other_reply(connection, packet),
        }
    }

    fn on_attachment_reply(&mut self, client: usize, packet: Packet<Message>) {
        let now = self.schedule.now();
        let Some(link) = &mut self.clients[client].link else { return };
        let epoch = link.session.epoch();
        link.last_received = now;
        match packet {
            Packet::Closed => {
                link.session.detached(epoch);
                link.session.attach_failed(epoch, None);
                if link.session.attachment() == AttachmentState::Detached {
                    self.close_attachment(client);
                    self.attach_again(client, None);
                }
            }
            Packet::Data(Message::Attached) => self.on_attached(client, epoch),
            Packet::Data(Message::Refused(refusal)) => self.on_refused(client, epoch, refusal),
            Packet::Data(message) => self.on_session_answer(client, epoch, message),
        }
    }

    fn on_attached(&mut self, client: usize, epoch: Epoch) {
        let Some(link) = &mut self.clients[client].link else { return };
        let Some(resend) = link.session.attached(epoch) else { return };
        link.local = self.profile.local_reads.then(|| LocalReads::new(&link.session));
        let first = !std::mem::replace(&mut link.opened, true);
        let (resent, continued) = (resend.mutations.len() as u64, resend.continued as u64);
        *self.counts.entry("mutations sent again").or_default() += resent;
        *self.counts.entry("reads continued").or_default() += continued;
        let Some(connection) = link.connection else { return };
        self.count("sessions attached");
        for (seq, command) in resend.mutations {
            let message = Message::Mutation { seq, command };
            self.send_packet(connection, Side::Server, Packet::Data(message));
        }
        for (id, query) in resend.queries {
            self.send_packet(connection, Side::Server, Packet::Data(Message::Query { id, query }));
        }
        if first {
            let generation = self.clients[client].generation;
            self.schedule.after(0, ScheduledEvent::ClientStep { client, generation });
        }
    }

    fn on_refused(&mut self, client: usize, epoch: Epoch, refusal: RefusalReason) {
        let gone = RefusalReason::Rejected(Rejection::UnknownVolume as u8);
        if refusal == gone && self.is_on_deleted(client) {
            self.leave_deleted(client);
            return;
        }
        let Some(link) = &mut self.clients[client].link else { return };
        let (verdict, hint) = match refusal {
            RefusalReason::NotLeader(hint) => (None, hint),
            RefusalReason::Lost => (None, None),
            RefusalReason::Rejected(code) => (Some(rejection(code)), None),
        };
        if link.session.attach_failed(epoch, verdict) {
            self.on_unknown_session(client);
        } else {
            self.close_attachment(client);
            self.attach_again(client, hint);
        }
    }

    /// Handles a session that the log does not know. If the session never opened, it sent nothing
    /// and a new one replaces it. Otherwise the run fails, unless the log has ended the session
    /// for a reason that the ledger knows.
    fn on_unknown_session(&mut self, client: usize) {
        if self.is_on_deleted(client) {
            self.leave_deleted(client);
            return;
        }
        if self.is_replaced(client) {
            self.drop_client(client, true);
            self.schedule_reconnect(client);
            return;
        }
        self.close_attachment(client);
        let link = self.clients[client].link.take();
        if link.is_some_and(|link| link.opened) {
            self.fail(FailureKind::SessionLost(u32::try_from(client).unwrap_or_default()));
            return;
        }
        self.begin_session(client);
    }

    fn on_session_answer(&mut self, client: usize, epoch: Epoch, message: Message) {
        self.note_for_local_reads(client, &message);
        let Some(link) = &mut self.clients[client].link else { return };
        match message {
            Message::MutationDone { seq, outcome } => {
                let id = link.session.id();
                match link.session.mutation_answered(epoch, seq, outcome) {
                    MutationResult::Answered(operation, outcome) => {
                        self.on_mutation_done(client, operation, (id, seq), &outcome);
                    }
                    MutationResult::Detached => {
                        self.close_attachment(client);
                        self.attach_again(client, None);
                    }
                    MutationResult::Gone => self.on_unknown_session(client),
                    MutationResult::Ignored => {}
                }
            }
            Message::NoSpace { seq } => {
                if let Some(operation) = link.session.mutation_refused(epoch, seq) {
                    self.on_operation_failed(client, operation);
                }
            }
            Message::ReadPiece { id, bytes: Some(bytes) } => {
                self.on_piece(client, epoch, id, &bytes)
            }
            Message::ReadPiece { id, bytes: None } => {
                if let Some((operation, _)) = link.session.query_answered(epoch, id) {
                    link.partial_reads.remove(&operation);
                    self.on_read_answer(client, operation, None);
                }
            }
            _ => {}
        }
    }

    pub(super) fn on_piece(&mut self, client: usize, epoch: Epoch, id: QueryId, bytes: &Bytes) {
        let Some(link) = &mut self.clients[client].link else { return };
        let len = bytes.len() as u64;
        let (at, operation, is_last) = match link.session.read_piece(epoch, id, len) {
            PieceResult::Ignored => return,
            PieceResult::Detached => {
                self.close_attachment(client);
                self.attach_again(client, None);
                return;
            }
            PieceResult::Part { at, token } => (at, *token, false),
            PieceResult::Last { at, token } => (at, token, true),
        };
        let received = link.partial_reads.entry(operation).or_default();
        assert_eq!(received.len() as u64, at, "a read piece arrived out of order");
        received.extend_from_slice(bytes);
        if is_last {
            let whole = link.partial_reads.remove(&operation).unwrap_or_default();
            self.on_read_answer(client, operation, Some(whole.into()));
        }
    }

    /// Sends a mutation to the leader, if the client has a connection.
    pub(super) fn send_mutation(&mut self, client: usize, seq: u64, command: Bytes) {
        if let Some(local) = self.local_reads(client) {
            local.submitted(&command);
        }
        let link = self.clients[client].link.as_ref();
        if let Some(connection) = link.and_then(|link| link.connection) {
            let message = Message::Mutation { seq, command };
            self.send_packet(connection, Side::Server, Packet::Data(message));
        }
    }

    /// Sends a query to the leader, if the client has a connection.
    pub(super) fn send_query(&mut self, client: usize, id: QueryId, query: Query) {
        let link = self.clients[client].link.as_ref();
        if let Some(connection) = link.and_then(|link| link.connection) {
            self.send_packet(connection, Side::Server, Packet::Data(Message::Query { id, query }));
        }
    }

    /// Disconnects a client. If its front end is alive, the front end closes the session.
    pub(super) fn drop_client(&mut self, client: usize, front_lives: bool) {
        self.close_attachment(client);
        let at = &mut self.clients[client];
        at.generation += 1;
        at.outstanding.clear();
        let Some(mut link) = at.link.take() else { return };
        let (front, shard) = (at.front, self.volumes[at.volume].shard);
        let (id, epoch) = (link.session.id(), link.session.epoch());
        let pending = link.session.abandon();
        if front_lives && link.opened {
            let command = encode_close_session(id, epoch);
            self.add_task(front, shard, command, TaskKind::CloseSession(pending));
        } else {
            let incarnation = self.fronts[front].incarnation;
            self.unfenced.extend(pending.into_iter().map(|id| (front, incarnation, shard, id)));
        }
    }

    pub(super) fn add_task(
        &mut self,
        front: usize,
        shard: ShardId,
        command: Bytes,
        kind: TaskKind,
    ) {
        let id = self.workload.number();
        let task = Task { shard, command, kind, connection: None, attempt: 0 };
        self.fronts[front].tasks.insert(id, task);
        self.schedule_task(front, id, 0);
    }

    /// Schedules the next attempt of a task, and cancels any earlier attempt.
    fn schedule_task(&mut self, front: usize, id: u64, wait: Nanos) {
        let at = &mut self.fronts[front];
        let (incarnation, Some(task)) = (at.incarnation, at.tasks.get_mut(&id)) else { return };
        task.attempt += 1;
        let attempt = task.attempt;
        self.schedule.after(wait, ScheduledEvent::Task { front, incarnation, task: id, attempt });
    }

    /// Sends or resends the command of a task.
    pub(super) fn on_task(&mut self, front: usize, incarnation: u32, id: u64, attempt: u32) {
        if self.fronts[front].incarnation != incarnation {
            return;
        }
        let at = &self.fronts[front];
        let (host, presumed_leader) = (at.host, &at.presumed_leader);
        let Some(task) = at.tasks.get(&id).filter(|task| task.attempt == attempt) else {
            return;
        };
        let (shard, command) = (task.shard, task.command.clone());
        let target = presumed_leader[shard.0 as usize];
        self.close_task_connection(front, id);
        let connection = self.network.open(host, target);
        if let Some(task) = self.fronts[front].tasks.get_mut(&id) {
            task.connection = Some(connection);
        }
        let message = Message::Run { shard, command };
        self.send_packet(connection, Side::Server, Packet::Data(message));
        self.schedule_task(front, id, TASK_TIMEOUT);
        // After a timeout, the next attempt goes to a random node.
        let other = self.rng.random_range(0..self.nodes.len());
        self.fronts[front].presumed_leader[shard.0 as usize] = other;
    }

    fn close_task_connection(&mut self, front: usize, id: u64) {
        let task = self.fronts[front].tasks.get_mut(&id);
        if let Some(connection) = task.and_then(|task| task.connection.take()) {
            self.send_packet(connection, Side::Server, Packet::Closed);
            self.network.close(connection, Side::Client);
        }
    }

    /// Handles a reply to a task, or a reply on an abandoned connection.
    fn on_other_reply(&mut self, connection: ConnectionId, packet: Packet<Message>) {
        let found = self.fronts.iter().enumerate().find_map(|(front, at)| {
            let mine = |task: &Task| task.connection == Some(connection);
            at.tasks.iter().find(|(_, task)| mine(task)).map(|(id, _)| (front, *id))
        });
        let Some((front, id)) = found else {
            self.on_stale_reply(connection, packet);
            return;
        };
        match packet {
            Packet::Data(Message::CommandDone(outcome)) => {
                self.close_task_connection(front, id);
                let host = self.network.host(connection, Side::Server);
                let Some(task) = self.fronts[front].tasks.remove(&id) else { return };
                if let Some(host) = host {
                    self.fronts[front].presumed_leader[task.shard.0 as usize] = host;
                }
                self.on_task_done(front, task, outcome);
            }
            Packet::Data(Message::Refused(RefusalReason::NotLeader(Some(hint)))) => {
                let shard = self.fronts[front].tasks[&id].shard;
                self.fronts[front].presumed_leader[shard.0 as usize] = hint;
                self.retry_task(front, id);
            }
            _ => self.retry_task(front, id),
        }
    }

    fn retry_task(&mut self, front: usize, id: u64) {
        self.close_task_connection(front, id);
        let wait = self.rng.span(MILLISECOND, 50 * MILLISECOND);
        self.schedule_task(front, id, wait);
    }

    fn on_task_done(&mut self, front: usize, task: Task, outcome: Outcome) {
        match (task.kind, outcome) {
            (
                TaskKind::CreateVolume(volume),
                Outcome::VolumeCreated(info)
                | Outcome::VolumeExists(info)
                | Outcome::VolumeRepeated(info),
            ) => {
                let at = &mut self.volumes[volume];
                (at.id, at.busy) = (Some(info.id), false);
            }
            (TaskKind::Shrink(volume), Outcome::VolumeChanged(_)) => self.grow(volume),
            (TaskKind::Grow(volume), Outcome::VolumeChanged(_)) => {
                self.volumes[volume].busy = false
            }
            (
                TaskKind::DeleteVolume(volume),
                Outcome::VolumeDeleted { .. } | Outcome::Rejected(Rejection::UnknownVolume),
            ) => self.create_successor(volume),
            (TaskKind::DeleteVolume(volume), Outcome::Rejected(Rejection::HasSnapshots)) => {
                self.delete(volume);
            }
            (
                TaskKind::CloseSession(operations),
                Outcome::SessionClosed | Outcome::Rejected(Rejection::UnknownSession),
            ) => {
                for operation in operations {
                    self.history.fence(operation);
                }
            }
            (TaskKind::EndSessions, Outcome::SessionsEnded(count)) => {
                *self.counts.entry("sessions ended by a restart").or_default() += u64::from(count);
                let incarnation = self.fronts[front].incarnation;
                let ended = |of: &(usize, u32, ShardId, OperationId)| {
                    of.0 == front && of.1 < incarnation && of.2 == task.shard
                };
                for (.., operation) in self.unfenced.extract_if(.., |of| ended(of)) {
                    self.history.fence(operation);
                }
            }
            (TaskKind::Claim(claim), outcome) => self.on_claim_done(front, claim, &outcome),
            (TaskKind::OpenReader(claim), outcome) => self.on_reader_opened(front, claim, &outcome),
            (TaskKind::Cut(sent), outcome) => self.on_call_done(&sent, outcome),
            (TaskKind::HoldRight, _) => {}
            (TaskKind::OfUser(_), Outcome::Rejected(_)) => self.count("commands rejected"),
            (TaskKind::OfUser(what), _) => self.count(what),
            (kind, outcome) => {
                let message = format!("{kind:?} had the unexpected outcome {outcome:?}");
                self.fail(FailureKind::Panicked(message));
            }
        }
    }

    /// A correct front end ignores replies on an abandoned connection. The planted fault passes
    /// them to the session.
    fn on_stale_reply(&mut self, connection: ConnectionId, packet: Packet<Message>) {
        if !is_planted(Fault::ForwardStaleReply) {
            return;
        }
        let Packet::Data(message @ (Message::MutationDone { .. } | Message::ReadPiece { .. })) =
            packet
        else {
            return;
        };
        let found = self.clients.iter().enumerate().find_map(|(client, at)| {
            let abandoned = &at.link.as_ref()?.abandoned;
            let (_, epoch) = abandoned.iter().find(|(id, _)| *id == connection)?;
            Some((client, *epoch))
        });
        if let Some((client, epoch)) = found {
            self.on_session_answer(client, epoch, message);
        }
    }

    /// Starts the front end that is part of a node.
    pub(super) fn start_front_of_node(&mut self, n: usize) {
        if self.fronts.len() > n && !self.fronts[n].up {
            self.on_front_up(n);
        }
    }

    pub(super) fn kill_front_of_node(&mut self, n: usize) {
        self.kill_front(n);
    }

    /// Kills a front end, which disconnects its clients.
    pub(super) fn kill_front(&mut self, front: usize) {
        let Some(at) = self.fronts.get(front) else { return };
        if !at.up {
            return;
        }
        for client in 0..self.clients.len() {
            if self.clients[client].front == front && self.clients[client].link.is_some() {
                self.drop_client(client, false);
                self.schedule_reconnect(client);
            }
        }
        let ids: Vec<u64> = self.fronts[front].tasks.keys().copied().collect();
        let incarnation = self.fronts[front].incarnation;
        for id in ids {
            self.close_task_connection(front, id);
            let kind = &self.fronts[front].tasks[&id].kind;
            if !matches!(kind, TaskKind::EndSessions | TaskKind::CloseSession(_)) {
                continue;
            }
            let Some(task) = self.fronts[front].tasks.remove(&id) else { continue };
            if let TaskKind::CloseSession(operations) = task.kind {
                let lost = operations.into_iter().map(|id| (front, incarnation, task.shard, id));
                self.unfenced.extend(lost);
            }
        }
        let at = &mut self.fronts[front];
        at.up = false;
        at.incarnation += 1;
    }

    /// Restarts a front end, which then ends the sessions of its earlier incarnations.
    pub(super) fn on_front_up(&mut self, front: usize) {
        if self.fronts[front].up {
            return;
        }
        self.fronts[front].up = true;
        let owner = self.owner(front);
        let tasks: Vec<u64> = self.fronts[front].tasks.keys().copied().collect();
        for task in tasks {
            self.schedule_task(front, task, 0);
        }
        for shard in 0..self.profile.shards {
            let command = encode_end_sessions(owner);
            self.add_task(front, ShardId(shard), command, TaskKind::EndSessions);
        }
    }
}
