//! Decides who may write to a volume, from the log alone.
//!
//! A volume has either shared writers or one single writer. Readers are admitted beside both. A
//! [fill](super::fills) admits only its own writer. The volume's [`WriteRight`] outlives the single
//! writer's session:
//!
//! ```text
//!               OpenWriter           HoldRight(false)           any other writer opens
//!  no right ───────────────▶ held ◀──────────────────▶ not held ───────────────────────▶ lost
//!                                    HoldRight(true),
//!                                    OpenWriter of the same writer ID
//! ```
//!
//! Incoming writers wait in a [`WriterQueue`] behind a holder that permits it. Their entries have
//! the same states. They only read, until `TakeOver` makes one of them the holder.
//!
//! **Invariant.** Each open session of a single writer has an entry, and only the holder's may
//! write. The volume then has no shared writer. [`Metadata::set_writers`] ends each session that
//! loses its entry. Clocks only decide when a leader proposes `HoldRight` or `DropWriter`.

use nbd_model::writer::{Place, WRITERS_MAX};
use nbd_model::{
    Access, Epoch, Outcome, Owner, Rejection, SessionId, VolumeId, VolumeInfo, WriteRight,
    WriterClaim, WriterMode, WriterQueue,
};
use nbd_planted::{Fault, is_planted};

use super::reader::ShardReader;
use super::state::Metadata;
use crate::tables::session::Session;

/// The record of a holder that is gone. Its session still shows which claims are delayed.
const fn vacated(right: WriteRight) -> WriteRight {
    WriteRight { writer: None, is_held: false, ..right }
}

/// The queue behind a writer that starts anew.
fn emptied(queue: &WriterQueue) -> WriterQueue {
    WriterQueue { is_migratable: false, waiting: Vec::new(), ..queue.clone() }
}

/// The writers of `volume`, with `new` in place of the entry of `session`.
fn replaced(volume: &VolumeInfo, session: SessionId, new: WriteRight) -> (WriteRight, WriterQueue) {
    let (mut right, mut queue) = (volume.right, volume.queue.clone());
    *queue.waiting.iter_mut().find(|it| it.session == session).unwrap_or(&mut right) = new;
    (right, queue)
}

/// The writers of `volume` without the entry of `session`. No waiting writer becomes the holder.
fn without(volume: &VolumeInfo, session: SessionId) -> (WriteRight, WriterQueue) {
    let mut queue = volume.queue.clone();
    queue.waiting.retain(|entry| entry.session != session);
    let right = volume.right;
    (if right.session == session { vacated(right) } else { right }, queue)
}

impl Metadata {
    /// Opens the new session of a shared writer.
    pub(super) fn open_shared(&mut self, id: SessionId, session: Session) -> Outcome {
        let volume = match self.check_new_session(id, session.volume) {
            Ok(volume) => volume,
            Err(rejection) => return Outcome::Rejected(rejection),
        };
        if let Some(fill) = &volume.fill {
            return Outcome::Rejected(fill.refusal());
        }
        if self.refuses_others(volume) && !is_planted(Fault::FrontEndDecides) {
            return Outcome::Rejected(Rejection::Attached);
        }
        let writers = (vacated(volume.right), emptied(&volume.queue));
        self.open_with(id, session, writers)
    }

    pub(super) fn open_reader(&mut self, id: SessionId, volume: VolumeId, owner: Owner) -> Outcome {
        let session = Session::new(Epoch::FIRST, volume, owner).with_access(Access::ReadOnly);
        if let Some(outcome) = self.repeated_open(id, &session) {
            return outcome;
        }
        // A snapshot admits readers under the same conditions as its volume, but has no fill.
        let owner = self.snapshots.get(volume).map_or(volume, |snapshot| snapshot.volume);
        match self.check_new_session(id, owner) {
            Ok(VolumeInfo { fill: Some(fill), .. }) if owner == volume => {
                Outcome::Rejected(fill.refusal())
            }
            Ok(_) => {
                self.sessions.insert(id, session);
                Outcome::SessionOpened
            }
            Err(rejection) => Outcome::Rejected(rejection),
        }
    }

    pub(super) fn open_writer(&mut self, claim: &WriterClaim, mode: WriterMode) -> Outcome {
        let WriterClaim { session: id, volume, owner, writer, .. } = *claim;
        let session = Session::new(Epoch::FIRST, volume, owner).with_access(Access::Single(writer));
        if let Some(outcome) = self.repeated_open(id, &session) {
            return outcome;
        }
        let found = self.check_new_session(id, volume);
        let is_first = found.is_ok_and(|volume| self.is_first_claim(claim, volume));
        match found.and_then(|volume| self.admit_claim(claim, mode, volume)) {
            Ok((right, mut queue)) => {
                queue.claims = queue.claims.wrapping_add(u32::from(mode.migrates() || is_first));
                self.open_with(id, session, (right, queue))
            }
            Err(rejection) => Outcome::Rejected(rejection),
        }
    }

    pub(super) fn hold_right(&mut self, id: SessionId, volume: VolumeId, is_held: bool) -> Outcome {
        let (info, place, entry) = match self.find_entry(id, volume) {
            Ok(found) => found,
            Err(rejection) => return Outcome::Rejected(rejection),
        };
        // A shared writer may have attached since the session has ended.
        if is_held && !self.has_session(entry) {
            return Outcome::Rejected(Rejection::UnknownSession);
        }
        let is_followed =
            info.writers().skip(place + 1).any(|it| it.is_held && self.has_session(it));
        let writers = if is_followed && !self.has_session(entry) {
            without(info, id)
        } else {
            replaced(info, id, WriteRight { is_held, ..entry })
        };
        self.set_writers(volume, writers);
        Outcome::Done
    }

    pub(super) fn take_over(&mut self, id: SessionId, volume: VolumeId) -> Outcome {
        let (info, place, entry) = match self.find_entry(id, volume) {
            Ok(found) => found,
            Err(rejection) => return Outcome::Rejected(rejection),
        };
        if !self.has_session(entry) && !is_planted(Fault::LateTakeOver) {
            return Outcome::Rejected(Rejection::UnknownSession);
        }
        if place == 0 {
            return Outcome::SessionOpened;
        }
        let mut taken_over = info.queue.taken_over.clone();
        taken_over.extend(info.writers().take(place).filter_map(|earlier| earlier.writer));
        taken_over.drain(..taken_over.len().saturating_sub(WRITERS_MAX));
        let mut waiting = Vec::from_iter(info.writers().skip(place + 1));
        if is_planted(Fault::SourceResumes) {
            waiting.extend(info.writers().take(place));
        }
        let queue = WriterQueue { is_migratable: true, waiting, taken_over, ..info.queue };
        self.set_writers(volume, (WriteRight { is_held: true, ..entry }, queue));
        Outcome::SessionReplaced
    }

    pub(super) fn drop_writer(&mut self, id: SessionId, volume: VolumeId) -> Outcome {
        let writers = match self.find_entry(id, volume) {
            Ok((info, ..)) => without(info, id),
            Err(rejection) => return Outcome::Rejected(rejection),
        };
        self.set_writers(volume, writers);
        // The record of a holder that is gone still names its session.
        self.sessions.remove(id);
        Outcome::SessionClosed
    }

    /// The entry whose last session is `id`, with its volume and place. The holder has place 0.
    fn find_entry(
        &self,
        id: SessionId,
        volume: VolumeId,
    ) -> Result<(&VolumeInfo, usize, WriteRight), Rejection> {
        let info = self.volumes.get(volume).ok_or(Rejection::UnknownVolume)?;
        let found = info.writers().enumerate().find(|(_, entry)| entry.session == id);
        let (place, entry) =
            found.filter(|_| id != SessionId::NONE).ok_or(Rejection::RightChanged)?;
        Ok((info, place, entry))
    }

    /// The outcome of a command that finds its session open already.
    fn repeated_open(&self, id: SessionId, new: &Session) -> Option<Outcome> {
        let open = self.sessions.get(id)?;
        let is_same = (open.volume, open.access) == (new.volume, new.access);
        Some(if is_same {
            Outcome::SessionOpened
        } else {
            Outcome::Rejected(Rejection::BadCommand)
        })
    }

    /// Checks what all new sessions need, and returns the volume.
    fn check_new_session(&self, id: SessionId, volume: VolumeId) -> Result<&VolumeInfo, Rejection> {
        if id == SessionId::NONE {
            return Err(Rejection::BadCommand);
        }
        if self.snapshots.get(volume).is_some() {
            return Err(Rejection::ReadOnly);
        }
        let volume = self.volumes.get(volume).ok_or(Rejection::UnknownVolume)?;
        if self.sessions.is_full() {
            return Err(Rejection::LimitReached);
        }
        Ok(volume)
    }

    /// The writers of `volume` after `claim`.
    fn admit_claim(
        &self,
        claim: &WriterClaim,
        mode: WriterMode,
        volume: &VolumeInfo,
    ) -> Result<(WriteRight, WriterQueue), Rejection> {
        self.check_claim(claim, mode, volume)?;
        let new = WriteRight { session: claim.session, writer: claim.writer, is_held: true };
        let is_migratable = mode.migrates();
        let is_in_use = volume.writers().any(|entry| self.is_present(entry));
        // An ID that has left can return for a file system, which no host may follow.
        let keeps_entry = is_in_use || mode != WriterMode::Plain;
        if let Some(own) = volume.queue.entry_of(volume.right, claim.writer)
            && keeps_entry
        {
            let (right, mut queue) = replaced(volume, own.session, new);
            queue.is_migratable |= is_migratable && right == new;
            return Ok((right, queue));
        }
        let mut queue = volume.queue.clone();
        let ends_source = is_planted(Fault::IncomingEndsSource) && !self.has_session(volume.right);
        if mode == WriterMode::Incoming && is_in_use && !ends_source {
            queue.waiting.retain(|entry| entry.is_held);
            queue.waiting.push(new);
            let has_room = queue.waiting.len() < WRITERS_MAX;
            return if has_room { Ok((volume.right, queue)) } else { Err(Rejection::LimitReached) };
        }
        if !(claim.is_of_fence() && is_planted(Fault::FenceSparesQueue)) {
            queue.waiting.clear();
        }
        queue.taken_over.retain(|id| Some(*id) != claim.writer);
        Ok((new, WriterQueue { is_migratable, ..queue }))
    }

    fn check_claim(
        &self,
        claim: &WriterClaim,
        mode: WriterMode,
        volume: &VolumeInfo,
    ) -> Result<(), Rejection> {
        if is_planted(Fault::FrontEndDecides) {
            return Ok(());
        }
        let (right, queue) = (volume.right, &volume.queue);
        let has_entry = queue.entry_of(right, claim.writer).is_some();
        let migrates = mode.migrates();
        let is_kept_out = if mode == WriterMode::Incoming {
            self.is_present(right) && !queue.is_migratable && !is_planted(Fault::TakesAnyWriter)
        } else if claim.is_of_fence() {
            self.keeps_others_out(volume, right)
        } else {
            self.refuses_others(volume)
        };
        // A client that reconnects with its first export name must not get the volume back.
        let returns = migrates && queue.place_of(right, claim.writer) == Place::TakenOver;
        if returns || claim.resumes && !has_entry {
            Err(Rejection::RightLost)
        } else if let Some(fill) = &volume.fill
            && (migrates || !has_entry)
            && !claim.is_of_fence()
        {
            Err(fill.refusal())
        } else if !has_entry && is_kept_out {
            Err(Rejection::Attached)
        } else if self.has_shared_writers(claim.volume) {
            Err(Rejection::SharedWriters)
        } else if claim.replaces != queue.replaced_by(right, claim.writer, mode)
            && !self.is_first_claim(claim, volume)
        {
            // This check comes last, because it asks the client to try again.
            Err(Rejection::RightChanged)
        } else {
            Ok(())
        }
    }

    fn is_first_claim(&self, claim: &WriterClaim, volume: &VolumeInfo) -> bool {
        volume.queue.first_claim(volume.right, self.members.level) == Some(claim.replaces)
    }

    /// Only a writer with an ID can come back, so only its right outlasts the session. A fill
    /// needs no such protection, and a killed copy must not delay a deletion or a rollback.
    fn keeps_others_out(&self, volume: &VolumeInfo, entry: WriteRight) -> bool {
        let outlasts_session = entry.writer.is_some() && volume.fill.is_none();
        entry.is_held && (outlasts_session || self.has_session(entry))
    }

    pub(super) fn refuses_others(&self, volume: &VolumeInfo) -> bool {
        self.held_entries(volume).next().is_some()
    }

    fn held_entries(&self, volume: &VolumeInfo) -> impl Iterator<Item = WriteRight> {
        volume.writers().filter(move |entry| self.keeps_others_out(volume, *entry))
    }

    fn has_session(&self, entry: WriteRight) -> bool {
        self.sessions.get(entry.session).is_some()
    }

    /// Whether the writer has not left. A silent one that the leader has released may still run.
    fn is_present(&self, entry: WriteRight) -> bool {
        entry.is_held && entry.writer.is_some() || self.has_session(entry)
    }

    fn has_shared_writers(&self, volume: VolumeId) -> bool {
        let ids = self.sessions.of_volume(volume, SessionId::NONE);
        ids.filter_map(|id| self.sessions.get(id)).any(|session| session.access == Access::Shared)
    }

    /// Stores the writers, and ends the sessions that no entry names now. Returns whether any was
    /// open. Leaves an unchanged record out of the next checkpoint.
    fn set_writers(&mut self, volume: VolumeId, (right, queue): (WriteRight, WriterQueue)) -> bool {
        let is_changed = |old: &&VolumeInfo| old.right != right || old.queue != queue;
        let Some(old) = self.volumes.get(volume).filter(is_changed) else { return false };
        let mut has_ended = false;
        for WriteRight { session, .. } in old.writers() {
            let stays = session == right.session || queue.is_waiting(session);
            if !stays && !is_planted(Fault::OldWriterAccepted) {
                has_ended |= self.sessions.remove(session);
            }
        }
        self.volumes.change(volume, |volume| (volume.right, volume.queue) = (right, queue));
        has_ended
    }

    /// Opens a session that may write, and stores the writers that its volume has then.
    fn open_with(
        &mut self,
        id: SessionId,
        session: Session,
        writers: (WriteRight, WriterQueue),
    ) -> Outcome {
        let holder = writers.0.session;
        let mut has_ended = self.set_writers(session.volume, writers);
        if session.access == Access::Shared && !is_planted(Fault::OldWriterAccepted) {
            has_ended |= self.sessions.remove(holder);
        }
        self.sessions.insert(id, session);
        if has_ended { Outcome::SessionReplaced } else { Outcome::SessionOpened }
    }
}

impl ShardReader {
    /// The first entry of `volume` that keeps other writers out.
    #[must_use]
    pub fn held_right(&self, volume: VolumeId) -> Option<WriteRight> {
        self.held_writers(volume).first().copied()
    }

    /// The entries of `volume` that keep other writers out, in the order of the queue.
    #[must_use]
    pub fn held_writers(&self, volume: VolumeId) -> Vec<WriteRight> {
        let metadata = &self.shard.state.read().metadata;
        metadata.volumes.get(volume).into_iter().flat_map(|it| metadata.held_entries(it)).collect()
    }

    /// The volume, and those of its entries that write, wait or could resume.
    #[must_use]
    pub fn writers(&self, volume: VolumeId) -> Option<(VolumeInfo, Vec<WriteRight>)> {
        let metadata = &self.shard.state.read().metadata;
        let info = metadata.volumes.get(volume)?;
        let entries = info.writers().filter(|it| it.writer.is_some() || metadata.has_session(*it));
        Some((info.clone(), entries.collect()))
    }

    /// Whether `session` belongs to a waiting writer of `volume`.
    #[must_use]
    pub fn is_waiting(&self, volume: VolumeId, session: SessionId) -> bool {
        let metadata = &self.shard.state.read().metadata;
        metadata.volumes.get(volume).is_some_and(|volume| volume.queue.is_waiting(session))
    }

    /// The volume and the last session of each entry that keeps other writers out.
    #[must_use]
    pub fn held_rights(&self) -> Vec<(VolumeId, SessionId)> {
        let metadata = &self.shard.state.read().metadata;
        let held = metadata.volumes.held();
        held.flat_map(|it| metadata.held_entries(it).map(move |entry| (it.id, entry.session)))
            .collect()
    }
}
