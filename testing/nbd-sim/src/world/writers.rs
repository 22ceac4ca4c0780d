//! Clients that compete for a volume as single writers, through different front ends.
//!
//! Two clients share each writer ID, like the old and the new connection of a device. The timeout
//! of a silent writer ends at random moments, because no safety rule may depend on a clock.

use nbd_model::{
    Access, Epoch, Outcome, Rejection, SessionId, VolumeId, WriteRight, WriterClaim, WriterId,
    encode_close_session, encode_hold_right, encode_open_writer,
};
use nbd_planted::{Fault, is_planted};
use nbd_session::ClientSession;
use rand::RngExt;

use super::World;
use super::front::TaskKind;
use super::phases::Phase;
use crate::random::Draw;

/// A command that opens the session of a single writer or a reader, and who waits for it.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingClaim {
    pub(super) client: usize,
    pub(super) generation: u32,
    /// The incarnation of the client's front end.
    pub(super) incarnation: u32,
    pub(super) session: SessionId,
}

impl World {
    /// Lets a client compete for its volume. Returns `false` if it attaches as a shared writer.
    pub(super) fn compete(&mut self, client: usize) -> bool {
        let (front, volume) = (self.clients[client].front, self.clients[client].volume);
        let Some((volume, right)) = self.look_up_right(volume) else {
            self.schedule_reconnect(client);
            return true;
        };
        // In the end all clients are shared writers, so that all of them can attach.
        let is_busy = self.phase == Phase::Busy;
        let rng = &mut self.workload.rng;
        let (is_single, resumes) = (is_busy && rng.chance(900_000), rng.chance(300_000));
        let has_id = is_single && rng.chance(900_000);
        let writer = WriterId::new(1 + client as u128 % 2).filter(|_| has_id);
        let session = SessionId(rng.random());
        if !is_busy || rng.chance(300_000) {
            let command = encode_hold_right(right.session, volume, is_busy && !right.is_held);
            self.add_task(front, volume.creator(), command, TaskKind::HoldRight);
        }
        let is_refused = right.is_held && (writer.is_none() || writer != right.writer);
        if is_refused && is_planted(Fault::FrontEndDecides) {
            self.schedule_reconnect(client);
            return true;
        }
        if is_single {
            let (owner, replaces) = (self.owner(front), right.session);
            let claim = WriterClaim { session, volume, owner, writer, resumes, replaces };
            let pending = self.begin_claim(client, session);
            let command = encode_open_writer(&claim);
            self.add_task(front, volume.creator(), command, TaskKind::Claim(pending));
        }
        is_single
    }

    /// Makes a client wait for the command that opens `session`.
    pub(super) fn begin_claim(&mut self, client: usize, session: SessionId) -> PendingClaim {
        let at = &mut self.clients[client];
        at.generation += 1;
        let (generation, incarnation) = (at.generation, self.fronts[at.front].incarnation);
        PendingClaim { client, generation, incarnation, session }
    }

    pub(super) fn on_claim_done(&mut self, front: usize, claim: PendingClaim, outcome: &Outcome) {
        let PendingClaim { client, generation, incarnation, session } = claim;
        self.count(match outcome {
            Outcome::SessionReplaced => "single writers replaced",
            Outcome::SessionOpened => "single writers admitted",
            _ => "single writers refused",
        });
        if self.clients[client].generation != generation {
            return;
        }
        if *outcome == Outcome::Rejected(Rejection::SharedWriters) {
            self.close_abandoned_writers(client);
        }
        if matches!(outcome, Outcome::Rejected(_)) || self.fronts[front].incarnation != incarnation
        {
            self.schedule_reconnect(client);
        } else {
            self.attach_session(client, ClientSession::resumed(session, Epoch::FIRST, 1));
        }
    }

    /// Whether the log has ended a client's session for another writer, a rollback or a deletion.
    pub(super) fn is_replaced(&self, client: usize) -> bool {
        let at = &self.clients[client];
        let shard = self.volumes[at.volume].shard;
        at.link.as_ref().is_some_and(|link| self.ledger.is_replaced(shard, link.session.id()))
    }

    /// The right as a leader knows it now. It may change before the front end's command arrives.
    fn look_up_right(&self, volume: usize) -> Option<(VolumeId, WriteRight)> {
        let id = self.volumes[volume].id?;
        let reader = self.reader(self.leader_of(id.creator())?, id.creator())?;
        Some((id, reader.volume(id)?.right))
    }

    /// Closes the shared writers without a client, as a leader does after the timeout.
    fn close_abandoned_writers(&mut self, client: usize) {
        let at = &self.clients[client];
        let (front, shard) = (at.front, self.volumes[at.volume].shard);
        let Some(reader) = self.leader_of(shard).and_then(|n| self.reader(n, shard)) else {
            return;
        };
        for open in reader.sessions() {
            let mut links = self.clients.iter().filter_map(|client| client.link.as_ref());
            if open.access == Access::Shared && !links.any(|link| link.session.id() == open.id) {
                let command = encode_close_session(open.id, Epoch(u32::MAX));
                self.add_task(front, shard, command, TaskKind::CloseSession(Vec::new()));
            }
        }
    }
}
