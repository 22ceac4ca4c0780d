//! Two further clients in runs with snapshots. One reads snapshots, and the other uses clones.
//!
//! A guest attaches to a random target, sends a few requests, and moves on. Its target can be
//! deleted at any time. Guests leave before the final reads.

use std::ops::Range;

use nbd_model::{Epoch, Outcome, SessionId, VolumeId, encode_open_reader};
use nbd_session::ClientSession;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::World;
use super::front::TaskKind;
use super::phases::Phase;
use super::writers::PendingClaim;
use crate::random::Draw;

/// Probability that a guest leaves instead of sending a request, in parts per million.
const LEAVE_PPM: u32 = 60_000;

impl World {
    /// The indexes of the guests among the clients. The first one reads snapshots.
    pub(super) fn guests(&self) -> Range<usize> {
        let count = self.profile.snapshots.map_or(0, |of| 1 + usize::from(of.branches));
        self.profile.clients..self.profile.clients + count
    }

    /// Begins a session for a guest, or waits until a target exists.
    pub(super) fn visit(&mut self, client: usize) {
        if !matches!(self.phase, Phase::Busy | Phase::CatchingUp { .. }) {
            return;
        }
        let session = SessionId(self.user.rng.random());
        let found = if client == self.guests().start {
            self.visit_snapshot(client, session)
        } else {
            self.visit_clone(client, session)
        };
        if found.is_none() {
            self.schedule_reconnect(client);
        }
    }

    fn visit_snapshot(&mut self, client: usize, session: SessionId) -> Option<()> {
        let shard = self.draw_shard();
        let snapshot = *self.ledger.snapshots(shard).choose(&mut self.user.rng)?;
        let at = &mut self.clients[client];
        // This volume only names the shard.
        at.volume = self.volumes.iter().position(|volume| volume.shard == shard)?;
        at.snapshot = Some(snapshot);
        let front = at.front;
        let command = encode_open_reader(session, snapshot, self.owner(front));
        let pending = self.begin_claim(client, session);
        self.add_task(front, shard, command, TaskKind::OpenReader(pending));
        Some(())
    }

    fn visit_clone(&mut self, client: usize, session: SessionId) -> Option<()> {
        self.clients[client].volume = *self.clones().choose(&mut self.user.rng)?;
        self.attach_session(client, ClientSession::new(session));
        Some(())
    }

    pub(super) fn on_reader_opened(
        &mut self,
        front: usize,
        claim: PendingClaim,
        outcome: &Outcome,
    ) {
        let PendingClaim { client, generation, incarnation, session } = claim;
        if self.clients[client].generation != generation {
            return;
        }
        if *outcome == Outcome::SessionOpened && self.fronts[front].incarnation == incarnation {
            self.attach_session(client, ClientSession::resumed(session, Epoch::FIRST, 1));
        } else {
            self.schedule_reconnect(client);
        }
    }

    /// Lets a guest leave at random. Returns whether it did.
    pub(super) fn maybe_move_on(&mut self, client: usize) -> bool {
        let leaves = self.guests().contains(&client) && self.user.rng.chance(LEAVE_PPM);
        if leaves {
            self.move_on(client);
        }
        leaves
    }

    pub(super) fn move_on(&mut self, client: usize) {
        self.drop_client(client, true);
        self.schedule_reconnect(client);
    }

    /// Checks the answer to a read of a snapshot. Even a deleted snapshot returns no other bytes.
    pub(super) fn on_snapshot_read(&mut self, snapshot: VolumeId, first: u64, bytes: &[u8]) {
        let expected = self.ledger.first_content(snapshot);
        match self.compare(self.nodes.len(), snapshot, first, bytes, &expected) {
            Ok(()) => self.count("reads of snapshots answered"),
            Err(kind) => self.fail(kind),
        }
    }
}
