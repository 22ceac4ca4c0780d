//! The clients and their workload.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use nbd_consensus::limits::UNFLUSHED_ROWS_MAX;
use nbd_model::command::with_estimated_rows;
use nbd_model::limits::{BLOCK_BYTES, CHUNK_BYTES};
use nbd_model::{
    FormatLevel, Outcome, Rejection, SessionId, ShardId, VolumeId, WriteBuilder, WriterId,
    encode_trim, encode_write_zeroes,
};
use nbd_session::Query;
use rand::RngExt;
use rand::rngs::StdRng;

use super::front::FrontSession;
use super::phases::Phase;
use super::{ScheduledEvent, TraceEvent, Volume, World};
use crate::content;
use crate::failure::FailureKind;
use crate::history::{self, Action, OperationId, SECTOR_BYTES};
use crate::profile::Access;
use crate::random::Draw;
use crate::time::MILLISECOND;

/// Sectors per request in the final read of a whole volume.
const LAST_READ_SECTORS: u64 = 128;

const CHUNK_SECTORS: u64 = CHUNK_BYTES / SECTOR_BYTES;

const BLOCK_SECTORS: u64 = BLOCK_BYTES / SECTOR_BYTES;

/// The state of the request generator.
#[derive(Debug)]
pub(super) struct Workload {
    pub(super) rng: StdRng,
    pub(super) left: u32,
    /// Clients only read for now, so that a follower that is cut off misses no entries.
    pub(super) quiet: bool,
    /// The first sector of the chunks that [`Access::Wandering`] uses now.
    spot: u64,
    numbers: u64,
}

impl Workload {
    pub(super) const fn new(rng: StdRng, operations: u32) -> Self {
        Self { rng, left: operations, quiet: false, spot: 0, numbers: 0 }
    }

    /// Returns a unique number.
    pub(super) const fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }
}

#[derive(Debug)]
pub(super) struct Client {
    pub(super) front: usize,
    pub(super) volume: usize,
    /// The snapshot that a guest reads instead of its volume.
    pub(super) snapshot: Option<VolumeId>,
    /// The last writer ID of a host of a virtual machine.
    pub(super) writer: Option<WriterId>,
    /// `None` between two sessions.
    pub(super) link: Option<FrontSession>,
    /// Incremented for each session, so that events for earlier sessions are ignored.
    pub(super) generation: u32,
    /// In-flight operations. Mutations have a sequence number.
    pub(super) outstanding: BTreeMap<OperationId, Option<u64>>,
    /// The next sector of the final read.
    pub(super) reading_from: u64,
}

impl World {
    pub(super) fn make_volumes(&mut self) {
        for n in 0..self.profile.volumes {
            let shard = ShardId(u32::try_from(n).unwrap_or_default() % self.profile.shards);
            self.volumes.push(Volume::new(shard, format!("volume-{n}")));
        }
    }

    pub(super) fn make_clients(&mut self) {
        for client in 0..self.guests().end {
            self.clients.push(Client {
                front: 0,
                volume: client % self.profile.volumes,
                snapshot: None,
                writer: None,
                link: None,
                generation: 0,
                outstanding: BTreeMap::new(),
                reading_from: 0,
            });
            self.connect(client);
        }
    }

    /// Connects a client to a random running front end.
    fn connect(&mut self, client: usize) {
        let up: Vec<usize> = (0..self.fronts.len()).filter(|at| self.fronts[*at].up).collect();
        let nodes = self.profile.nodes;
        let at_node = self.workload.rng.chance(self.profile.at_nodes_ppm);
        let fits = |front: &usize| (*front < nodes) == at_node;
        let chosen: Vec<usize> = up.iter().copied().filter(fits).collect();
        let among = if chosen.is_empty() { &up } else { &chosen };
        let rng = &mut self.workload.rng;
        if among.is_empty() {
            self.schedule_reconnect(client);
            return;
        }
        self.clients[client].front = among[rng.random_range(0..among.len())];
        self.begin_session(client);
    }

    pub(super) fn schedule_reconnect(&mut self, client: usize) {
        let generation = self.clients[client].generation;
        // Each claim of a rival interrupts the leases of the writer.
        let is_patient = self.profile.local_reads && self.phase == Phase::Busy;
        let wait_max = if is_patient { 600 * MILLISECOND } else { 100 * MILLISECOND };
        let wait = self.workload.rng.span(MILLISECOND, wait_max);
        self.schedule.after(wait, ScheduledEvent::ClientStep { client, generation });
    }

    pub(super) fn on_client_step(&mut self, client: usize, generation: u32) {
        let at = &self.clients[client];
        if at.generation != generation {
            return;
        }
        let Some(link) = &at.link else {
            self.connect(client);
            return;
        };
        if !link.opened {
            return;
        }
        let has_work = self.workload.left > 0 || self.profile.steady_load;
        match self.phase {
            Phase::Busy | Phase::CatchingUp { .. } if has_work => {
                let has_room = at.outstanding.len() < self.profile.depth;
                if self.maybe_move_on(client) || self.maybe_leave(client) {
                    return;
                }
                if has_room {
                    self.start_request(client);
                }
                if has_room && client < self.profile.clients {
                    self.workload.left = self.workload.left.saturating_sub(1);
                    self.maybe_send_command();
                }
                let wait = self.workload.rng.span(10_000, self.profile.think_max);
                self.schedule.after(wait, ScheduledEvent::ClientStep { client, generation });
            }
            Phase::Reading => self.continue_final_read(client),
            _ => {}
        }
    }

    fn draw_range(&mut self) -> Range<u64> {
        let (Workload { rng, spot, .. }, sectors) = (&mut self.workload, self.profile.sectors);
        let chunks = sectors.div_ceil(CHUNK_SECTORS);
        let (start, len) = match self.profile.access {
            Access::Hot => return self.draw_hot_range(),
            Access::Wandering => {
                if rng.chance(150_000) {
                    *spot = rng.random_range(0..chunks) * CHUNK_SECTORS;
                }
                (*spot + rng.random_range(0..2 * CHUNK_SECTORS), rng.random_range(1..=8))
            }
            Access::Sparse => {
                let block = u64::from(rng.chance(200_000));
                (rng.random_range(0..chunks) * CHUNK_SECTORS + block * BLOCK_SECTORS, BLOCK_SECTORS)
            }
        };
        let start = start % sectors;
        start..(start + len).min(sectors)
    }

    /// Draws a range. Most ranges are short and in the hot sectors, so that requests conflict.
    fn draw_hot_range(&mut self) -> Range<u64> {
        let rng = &mut self.workload.rng;
        let within =
            if rng.chance(850_000) { self.profile.hot_sectors } else { self.profile.sectors };
        let start = rng.random_range(0..within);
        let longest = match rng.random_range(0..20) {
            _ if rng.chance(self.profile.long_writes_ppm) => 128,
            0..=4 => 24,
            5..=9 => 8,
            _ => 3,
        };
        let len = rng.random_range(1..=longest);
        start..(start + len).min(self.profile.sectors)
    }

    fn start_request(&mut self, client: usize) {
        let mut range = self.draw_range();
        let only_reads = client < self.profile.readers
            || self.workload.quiet
            || self.clients[client].snapshot.is_some()
            || self.keeps_waiting(client);
        let rng = &mut self.workload.rng;
        if rng.chance(self.profile.reads_ppm) || only_reads {
            self.start_read(client, range);
            return;
        }
        let mut choice = rng.random_range(0..10);
        if rng.chance(self.profile.chunk_trims_ppm) {
            choice = 8;
            range.start -= range.start % CHUNK_SECTORS;
            range.end = (range.start + CHUNK_SECTORS).min(self.profile.sectors);
        } else if self.profile.access == Access::Sparse {
            choice = if rng.random() { 8 } else { 0 };
        } else if choice >= 8 && rng.chance(300_000) {
            // More than a chunk, so that whole chunks are freed and allocated again.
            range = range.start..(range.start + 160).min(self.profile.sectors);
        } else if choice < 8 {
            self.maybe_enlarge(&mut range);
        }
        let at = &mut self.clients[client];
        let volume = at.volume;
        let oldest = at.outstanding.values().flatten().min().copied();
        let (Some(link), Some(id)) = (&mut at.link, self.volumes[volume].id) else { return };
        if !link.session.fits_window(oldest, 1) {
            return;
        }
        let (session, epoch, seq) =
            (link.session.id(), link.session.epoch(), link.session.reserve(1));
        let (offset, len) = (range.start * SECTOR_BYTES, (range.end - range.start) * SECTOR_BYTES);
        let name = u32::try_from(client).unwrap_or_default();
        let (operation, command) = match choice {
            0..8 => {
                let action = Action::Write(range.clone());
                let operation = self.history.invoke(name, volume, action);
                let mut write = WriteBuilder::new(session, epoch, seq, id, offset, len);
                let origin = self.ledger.origin(id);
                content::fill(write.payload_mut(), operation.value(), origin, range.start);
                (operation, write.finish())
            }
            8 => {
                let whole = history::trimmed(&range, self.profile.sectors);
                let operation = self.history.invoke(name, volume, Action::Zero(whole));
                self.trims.insert((session, seq), operation);
                (operation, encode_trim(session, epoch, seq, id, offset, len))
            }
            _ => {
                let no_hole = seq % 2 == 0;
                let operation = self.history.invoke(name, volume, Action::Zero(range));
                let command = encode_write_zeroes(session, epoch, seq, id, offset, len, no_hole);
                (operation, command)
            }
        };
        // Real ranges here are tiny. With such estimates, followers delay some of them. The burst
        // ends with the faults, because real trims can free only what clients have written.
        let is_marked = choice >= 8
            && self.phase == Phase::Busy
            && self.profile.last_level() >= FormatLevel::ENDED_BRANCHES;
        let rows = seq % 3 * UNFLUSHED_ROWS_MAX / 2;
        let command = if is_marked { with_estimated_rows(&command, rows) } else { command };
        let now = link.session.submit(seq, command, operation);
        self.clients[client].outstanding.insert(operation, Some(seq));
        self.record(&TraceEvent::Request { client, operation: operation.0 });
        if let Some(command) = now {
            self.send_mutation(client, seq, command);
        }
    }

    fn start_read(&mut self, client: usize, range: Range<u64>) {
        let name = u32::try_from(client).unwrap_or_default();
        let volume = self.clients[client].volume;
        let Some(link) = &mut self.clients[client].link else { return };
        let (offset, len) = (range.start * SECTOR_BYTES, (range.end - range.start) * SECTOR_BYTES);
        let operation = self.history.invoke(name, volume, Action::Read(range, Vec::new()));
        let query = Query::Read { offset, len, holes: false };
        let (id, now) = link.session.query(query, operation);
        self.clients[client].outstanding.insert(operation, None);
        self.record(&TraceEvent::Request { client, operation: operation.0 });
        if now {
            self.route_read(client, id, offset..offset + len);
        }
    }

    pub(super) fn on_mutation_done(
        &mut self,
        client: usize,
        operation: OperationId,
        (session, seq): (SessionId, u64),
        outcome: &Outcome,
    ) {
        self.clients[client].outstanding.remove(&operation);
        let shard = self.volumes[self.clients[client].volume].shard;
        match outcome {
            Outcome::Done if self.ledger.has_effect(shard, session, seq) => {
                self.count("mutations answered");
                self.history.complete(operation, Vec::new());
                self.record(&TraceEvent::MutationAnswered { client, operation: operation.0 });
            }
            Outcome::Rejected(Rejection::PastEnd)
                if self.volumes[self.clients[client].volume].resized =>
            {
                self.history.refused(operation);
                self.on_operation_failed(client, operation);
            }
            Outcome::Rejected(Rejection::ReadOnly) if self.ledger.was_early(session, seq) => {
                self.count("mutations of waiting writers rejected");
                self.history.refused(operation);
                self.on_operation_failed(client, operation);
            }
            Outcome::Rejected(rejection) => self.fail(FailureKind::Rejected(operation, *rejection)),
            _ => self.fail(FailureKind::AnsweredWithoutEffect(operation)),
        }
    }

    /// Records a failed request. A failed mutation may still have taken effect.
    pub(super) fn on_operation_failed(&mut self, client: usize, operation: OperationId) {
        self.clients[client].outstanding.remove(&operation);
        self.count("requests failed");
        self.record(&TraceEvent::RequestFailed { client, operation: operation.0 });
    }

    pub(super) fn on_read_answer(
        &mut self,
        client: usize,
        operation: OperationId,
        bytes: Option<Bytes>,
    ) {
        let at = &self.clients[client];
        let snapshot = at.snapshot;
        let Some(id) = self.volumes[at.volume].id else { return };
        let Action::Read(range, _) = &self.history.operations()[operation.0].action else {
            unreachable!("only reads are answered with bytes")
        };
        let range = range.clone();
        let Some(bytes) = bytes else {
            self.on_operation_failed(client, operation);
            if self.is_on_deleted(client) {
                self.leave_deleted(client);
                return;
            }
            if snapshot.is_some() {
                self.move_on(client);
                return;
            }
            if self.phase == Phase::Reading {
                let generation = self.clients[client].generation;
                self.schedule
                    .after(5 * MILLISECOND, ScheduledEvent::ClientStep { client, generation });
            }
            return;
        };
        if let Some(snapshot) = snapshot {
            self.clients[client].outstanding.remove(&operation);
            self.on_snapshot_read(snapshot, range.start, &bytes);
            return;
        }
        match content::values(&bytes, self.ledger.origin(id), range.start) {
            Ok(values) => {
                let checksum = values
                    .iter()
                    .fold(0, |sum: u64, value| sum.wrapping_mul(31).wrapping_add(value.0));
                self.count("reads answered");
                self.history.complete(operation, values);
                if self.profile.stops_clocks && self.is_replaced(client) {
                    // A leader with a stopped clock cannot know that its writer was replaced.
                    self.count("reads of replaced writers");
                    self.history.allow_stale(operation);
                }
                self.clients[client].outstanding.remove(&operation);
                self.record(&TraceEvent::ReadAnswered { client, operation: operation.0, checksum });
            }
            Err(error) => {
                let reason = error.to_string();
                self.fail(FailureKind::Unreadable { node: self.nodes.len(), reason });
                return;
            }
        }
        if self.phase == Phase::Reading {
            let at = &mut self.clients[client];
            at.reading_from = at.reading_from.max(range.end);
            self.continue_final_read(client);
        }
    }

    /// Sends the next request of the final read, which covers the whole volume.
    fn continue_final_read(&mut self, client: usize) {
        let at = &self.clients[client];
        let (from, sectors) = (at.reading_from, self.profile.sectors);
        if from < sectors && at.outstanding.is_empty() {
            self.start_read(client, from..(from + LAST_READ_SECTORS).min(sectors));
        }
    }
}
