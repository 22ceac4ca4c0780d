//! Clients that are the hosts of a migrating virtual machine, and an operator who fences them.
//!
//! The hosts do not coordinate. Each one arrives, reads, takes the volume, resumes and leaves at
//! random, because the log must be safe in any order.

use bytes::Bytes;
use nbd_model::{
    SessionId, ShardId, VolumeId, WriterClaim, WriterId, WriterMode, encode_drop_writer,
    encode_fence, encode_hold_right, encode_open_writer, encode_queue_writer, encode_take_over,
};
use nbd_store::ShardReader;
use rand::RngExt;

use super::World;
use super::front::TaskKind;
use super::phases::Phase;
use crate::failure::FailureKind;
use crate::random::Draw;

/// Probability that a host leaves instead of sending a request, in parts per million.
const LEAVE_PPM: u32 = 80_000;

impl World {
    /// Lets a host claim its volume. Returns `false` if it attaches as a shared writer.
    pub(super) fn arrive(&mut self, client: usize) -> bool {
        if self.is_on_deleted(client) {
            self.leave_deleted(client);
            return true;
        }
        let Some(volume) = self.volumes[self.clients[client].volume].id else {
            self.schedule_reconnect(client);
            return true;
        };
        let entries = self.ledger.writers(volume);
        if self.phase != Phase::Busy {
            // In the end all clients are shared writers, so that all of them can attach.
            for entry in entries.iter().filter(|entry| entry.is_held) {
                self.send_for(client, encode_hold_right(entry.session, volume, false), "releases");
            }
            return false;
        }
        self.maybe_intervene(client, volume);
        let (rng, at) = (&mut self.workload.rng, &mut self.clients[client]);
        let mode = match rng.random_range(0..20) {
            0 => return false,
            1..4 => WriterMode::Plain,
            4..6 => WriterMode::Migratable,
            6..11 => WriterMode::Resume,
            _ => WriterMode::Incoming,
        };
        let resumes = mode == WriterMode::Resume;
        if at.writer.is_none() || !resumes && rng.chance(800_000) {
            at.writer = WriterId::new(rng.random::<u128>() | 1);
        }
        let (session, writer, front) = (SessionId(rng.random()), at.writer, at.front);
        let (owner, replaces) = (self.owner(front), self.ledger.to_replace(volume, writer, mode));
        let claim = WriterClaim { session, volume, owner, writer, resumes, replaces };
        let command = match mode {
            WriterMode::Plain | WriterMode::Resume => encode_open_writer(&claim),
            _ => encode_queue_writer(&claim, mode == WriterMode::Incoming),
        };
        let pending = self.begin_claim(client, session);
        self.add_task(front, volume.creator(), command, TaskKind::Claim(pending));
        true
    }

    /// Acts as an operator, or as a leader that finds a writer silent or hears of it again.
    fn maybe_intervene(&mut self, client: usize, volume: VolumeId) {
        let (entries, rng) = (self.ledger.writers(volume), &mut self.workload.rng);
        let entry = entries[rng.random_range(0..entries.len())];
        let (command, what) = match rng.random_range(0..12) {
            0 => (encode_fence(entries[0].session, volume), "fences"),
            1 => (encode_drop_writer(entry.session, volume), "fences of one writer"),
            2 => (encode_hold_right(entry.session, volume, false), "releases"),
            3 => (encode_hold_right(entry.session, volume, true), "renewals"),
            _ => return,
        };
        self.send_for(client, command, what);
    }

    /// Whether a host's next request must be a read. A waiting host sometimes asks for the volume.
    /// It also sends some mutations too early, which the log must reject.
    pub(super) fn keeps_waiting(&mut self, client: usize) -> bool {
        let Some((volume, session)) = self.session_of_host(client) else { return false };
        if !self.ledger.is_waiting(volume, session) {
            return false;
        }
        if self.workload.rng.chance(80_000) {
            self.send_for(client, encode_take_over(session, volume), "take-overs");
        }
        self.workload.rng.chance(900_000)
    }

    /// Lets a host disconnect or die at random. Returns whether it did.
    pub(super) fn maybe_leave(&mut self, client: usize) -> bool {
        let Some((volume, session)) = self.session_of_host(client) else { return false };
        if !self.workload.rng.chance(LEAVE_PPM) {
            return false;
        }
        self.move_on(client);
        // Either command can reach the log before or after the end of the session.
        match self.workload.rng.random_range(0..3) {
            0 => self.send_for(client, encode_hold_right(session, volume, false), "releases"),
            1 => self.send_for(client, encode_take_over(session, volume), "take-overs"),
            _ => {}
        }
        true
    }

    fn session_of_host(&self, client: usize) -> Option<(VolumeId, SessionId)> {
        let at = Some(&self.clients[client]).filter(|at| at.writer.is_some())?;
        Some((self.volumes[at.volume].id?, at.link.as_ref()?.session.id()))
    }

    /// Sends a command through a client's front end, and counts a success as `what`.
    fn send_for(&mut self, client: usize, command: Bytes, what: &'static str) {
        let at = &self.clients[client];
        let (front, shard) = (at.front, self.volumes[at.volume].shard);
        self.add_task(front, shard, command, TaskKind::OfUser(what));
    }

    /// Compares a leader's writers with the ledger at once, because the next claim can hide a bug.
    pub(super) fn watch_writers(&mut self, node: usize, shard: ShardId) {
        if self.profile.migrates
            && self.leader_of(shard) == Some(node)
            && let Some(reader) = self.reader(node, shard)
            && reader.applied() == self.ledger.last(shard)
            && let Err(kind) = self.check_writers(node, &reader)
        {
            self.fail(kind);
        }
    }

    /// Checks a replica that has applied all committed entries.
    pub(super) fn check_writers(
        &self,
        node: usize,
        reader: &ShardReader,
    ) -> Result<(), FailureKind> {
        for info in reader.volumes() {
            let (expected, found) = (self.ledger.writers(info.id), Vec::from_iter(info.writers()));
            if found != expected {
                return Err(FailureKind::WritersDiffer { node, volume: info.id, expected, found });
            }
        }
        Ok(())
    }
}
