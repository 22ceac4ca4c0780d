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
//! **Invariant.** If a single writer's session is open, the right names it, and the volume has no
//! other session that may write. The entry that admits another writer ends that session. Clocks
//! only decide when a leader proposes `HoldRight`.

use nbd_model::{
    Access, Epoch, Outcome, Owner, Rejection, SessionId, VolumeId, VolumeInfo, WriteRight,
    WriterClaim,
};
use nbd_planted::{Fault, is_planted};

use super::reader::ShardReader;
use super::state::Metadata;
use crate::tables::session::Session;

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
        let right = volume.right;
        self.set_right(session.volume, WriteRight { writer: None, is_held: false, ..right });
        self.open_instead_of(right.session, id, session)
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
            Ok(_) => self.open_instead_of(SessionId::NONE, id, session),
            Err(rejection) => Outcome::Rejected(rejection),
        }
    }

    pub(super) fn open_writer(&mut self, claim: &WriterClaim) -> Outcome {
        let WriterClaim { session: id, volume, owner, writer, replaces, .. } = *claim;
        let session = Session::new(Epoch::FIRST, volume, owner).with_access(Access::Single(writer));
        if let Some(outcome) = self.repeated_open(id, &session) {
            return outcome;
        }
        let found = self.check_new_session(id, volume);
        if let Err(rejection) = found.and_then(|volume| self.check_claim(claim, volume)) {
            return Outcome::Rejected(rejection);
        }
        self.set_right(volume, WriteRight { session: id, writer, is_held: true });
        self.open_instead_of(replaces, id, session)
    }

    pub(super) fn hold_right(&mut self, id: SessionId, volume: VolumeId, is_held: bool) -> Outcome {
        let Some(right) = self.volumes.get(volume).map(|volume| volume.right) else {
            return Outcome::Rejected(Rejection::UnknownVolume);
        };
        if id == SessionId::NONE || id != right.session {
            return Outcome::Rejected(Rejection::RightChanged);
        }
        // A shared writer may have attached since the session has ended.
        if is_held && self.sessions.get(id).is_none() {
            return Outcome::Rejected(Rejection::UnknownSession);
        }
        self.set_right(volume, WriteRight { is_held, ..right });
        Outcome::Done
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

    fn check_claim(&self, claim: &WriterClaim, volume: &VolumeInfo) -> Result<(), Rejection> {
        if is_planted(Fault::FrontEndDecides) {
            return Ok(());
        }
        let right = volume.right;
        let is_last_writer = claim.writer.is_some() && claim.writer == right.writer;
        if claim.resumes && !is_last_writer {
            Err(Rejection::RightLost)
        } else if let Some(fill) = &volume.fill
            && !is_last_writer
            && !claim.is_of_fence()
        {
            Err(fill.refusal())
        } else if !is_last_writer && self.refuses_others(volume) {
            Err(Rejection::Attached)
        } else if self.has_shared_writers(claim.volume) {
            Err(Rejection::SharedWriters)
        } else if claim.replaces != right.session {
            // This check comes last, because it asks the client to try again.
            Err(Rejection::RightChanged)
        } else {
            Ok(())
        }
    }

    /// Only a writer with an ID can come back, so only its right outlasts the session. A fill
    /// needs no such protection, and a killed copy must not delay a deletion or a rollback.
    pub(super) fn refuses_others(&self, VolumeInfo { right, fill, .. }: &VolumeInfo) -> bool {
        let outlasts_session = right.writer.is_some() && fill.is_none();
        right.is_held && (outlasts_session || self.sessions.get(right.session).is_some())
    }

    fn has_shared_writers(&self, volume: VolumeId) -> bool {
        let ids = self.sessions.of_volume(volume, SessionId::NONE);
        ids.filter_map(|id| self.sessions.get(id)).any(|session| session.access == Access::Shared)
    }

    /// Leaves an unchanged record out of the next checkpoint.
    fn set_right(&mut self, volume: VolumeId, right: WriteRight) {
        if self.volumes.get(volume).is_some_and(|volume| volume.right != right) {
            self.volumes.change(volume, |volume| volume.right = right);
        }
    }

    /// Opens a session, and ends the session `old` if it is open.
    fn open_instead_of(&mut self, old: SessionId, id: SessionId, session: Session) -> Outcome {
        let has_ended = !is_planted(Fault::OldWriterAccepted) && self.sessions.remove(old);
        self.sessions.insert(id, session);
        if has_ended { Outcome::SessionReplaced } else { Outcome::SessionOpened }
    }
}

impl ShardReader {
    /// The right of `volume`, if it keeps other writers out.
    #[must_use]
    pub fn held_right(&self, volume: VolumeId) -> Option<WriteRight> {
        let metadata = &self.shard.state.read().metadata;
        metadata.volumes.get(volume).filter(|it| metadata.refuses_others(it)).map(|it| it.right)
    }

    /// Each volume whose right keeps other writers out, and the last session that got the right.
    #[must_use]
    pub fn held_rights(&self) -> Vec<(VolumeId, SessionId)> {
        let metadata = &self.shard.state.read().metadata;
        let held = metadata.volumes.held().filter(|volume| metadata.refuses_others(volume));
        held.map(|volume| (volume.id, volume.right.session)).collect()
    }
}
