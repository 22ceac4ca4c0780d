//! Standbys and unfinished volumes: the effect of their commands, and queries.
//!
//! **Invariant.** A volume with a fill has no session but that of the fill's writer.
//!
//! The writer also needs the volume's [`WriteRight`], like any single writer that resumes. A fence
//! or a loss of writes takes that right. The copy can then neither write nor end the fill.

use std::sync::Arc;

use nbd_model::command::{BeginFill, CreateVolumeBody, EndFill};
use nbd_model::label_names::COMPLETE_LABEL;
use nbd_model::{
    Access, Fill, LogIndex, Outcome, Rejection, Rollback, SessionId, SnapshotInfo, VolumeId,
    VolumeInfo, WriteRight, WriterId,
};

use super::reader::ShardReader;
use super::state::{Metadata, ShardState};

/// The right of a writer that has not attached yet. A fence needs the id of some session.
fn first_right(writer: WriterId) -> WriteRight {
    let writer = Some(writer);
    WriteRight { session: SessionId(WriterId::bits(writer)), writer, is_held: false }
}

impl ShardState {
    pub(super) fn create_filled(
        &mut self,
        size: u64,
        body: CreateVolumeBody<'_>,
        fill: Arc<Fill>,
    ) -> Outcome {
        let id = match self.metadata.create_volume(self.shard, size, body, false) {
            Outcome::VolumeCreated(volume) => volume.id,
            other => return other,
        };
        let volume = self.metadata.volumes.change(id, |volume| {
            (volume.right, volume.fill) = (first_right(fill.writer), Some(fill));
        });
        Outcome::VolumeCreated(Box::new(volume.expect("the volume was created above")))
    }

    pub(super) fn begin_fill(
        &mut self,
        index: LogIndex,
        begin: &BeginFill<'_>,
    ) -> Result<Outcome, Rejection> {
        let old = self.metadata.check_begin(begin)?.clone();
        let mut fill = Fill::clone(&begin.fill);
        // A copy of another source has no use for the rounds of a standby.
        let continued = old.fill.as_ref().filter(|present| {
            !fill.is_standby() || present.is_standby() && present.source == fill.source
        });
        let named = fill.snapshot.map(|(id, _)| self.metadata.snapshot_of(old.id, id));
        // Ids only grow, so a late command cannot bring an older snapshot back.
        fill.snapshot = named.transpose()?.max(continued.and_then(|present| present.snapshot));
        let is_repeated = old.fill.as_ref().is_some_and(|present| present.writer == fill.writer);
        if let Some(name) = begin.keep_as.filter(|_| !is_repeated) {
            if let Some(existing) = self.metadata.snapshots.by_name(old.id, name) {
                return Ok(Outcome::SnapshotExists(Box::new(existing.clone())));
            }
            self.metadata.check_limits(&[old.id], 0)?;
            let snapshot = self.new_snapshot(&old, index, name, begin.now_ms);
            let id = self.add_snapshot(snapshot).id;
            if old.fill.is_none() && !fill.is_standby() {
                fill.snapshot = Some((id, old.size));
            }
        }
        for id in self.metadata.other_sessions(old.id, fill.writer) {
            self.metadata.sessions.remove(id);
        }
        let volume = self.metadata.volumes.change(old.id, |volume| {
            let own = Some(volume.right).filter(|right| right.writer == Some(fill.writer));
            volume.forget_writers();
            volume.right = own.unwrap_or_else(|| first_right(fill.writer));
            volume.fill = Some(Arc::new(fill));
        });
        Ok(Outcome::FillChanged(Box::new(volume.expect("the volume was found above"))))
    }

    pub(super) fn end_fill(
        &mut self,
        index: LogIndex,
        end: &EndFill,
    ) -> Result<Outcome, Rejection> {
        let EndFill { volume: id, writer, force, back_to, now_ms } = *end;
        let old = self.metadata.volumes.get(id).ok_or(Rejection::UnknownVolume)?;
        if old.last_filler == Some(writer) || force && old.fill.is_none() {
            return Ok(Outcome::VolumeRepeated(Box::new(old.clone())));
        }
        // Its label would still make it a standby. A rollback also changes the branch.
        if old.fill.as_ref().is_some_and(|fill| fill.is_standby()) {
            return Err(Rejection::Standby);
        }
        let has_right = force || old.right.writer == Some(writer);
        if !has_right || old.fill.as_ref().is_none_or(|fill| fill.writer != writer) {
            return Err(Rejection::RightLost);
        }
        if let Some(snapshot) = back_to {
            let (keep_as, key) = (None, None);
            let rollback = Rollback { volume: id, snapshot, keep_as, force: true, key, now_ms };
            if let Outcome::Rejected(rejection) = self.roll_back(index, &rollback) {
                return Err(rejection);
            }
        }
        self.metadata.sessions.remove_of(id);
        let volume = self.metadata.volumes.change(id, |volume| {
            // After a forced end, the writer must not take the result for that of its own command.
            (volume.fill, volume.last_filler) = (None, (!force).then_some(writer));
            (volume.right, volume.modified_ms) = (WriteRight::NONE, now_ms);
        });
        Ok(Outcome::FillChanged(Box::new(volume.expect("the volume was found above"))))
    }
}

impl Metadata {
    fn check_begin(&self, begin: &BeginFill<'_>) -> Result<&VolumeInfo, Rejection> {
        let volume = self.volumes.get(begin.volume).filter(|it| !it.needs_redirect);
        let volume = volume.ok_or(Rejection::UnknownVolume)?;
        let (new, writer) = (&begin.fill, Some(begin.fill.writer));
        if volume.branch != begin.branch || volume.last_filler == writer {
            return Err(Rejection::RightLost);
        }
        if volume.queue.waiting.iter().any(|entry| entry.writer == writer) {
            // Its session would stay open beside the one that gets the right.
            return Err(Rejection::Attached);
        }
        let has_right = volume.right.writer == writer;
        match &volume.fill {
            Some(present) if present.is_standby() && !new.is_standby() => Err(Rejection::Standby),
            Some(present) if present.writer == new.writer && has_right => Ok(volume),
            Some(present) if present.writer == new.writer => Err(Rejection::RightLost),
            Some(present) if begin.replaces == Some(present.writer) => Ok(volume),
            // The sender has held the volume as a single writer, and has checked its content.
            None if begin.replaces == writer && has_right => Ok(volume),
            None if begin.replaces.is_none() => {
                let has_sessions = !self.other_sessions(volume.id, new.writer).is_empty();
                let is_in_use = has_sessions || self.refuses_others(volume);
                if is_in_use { Err(Rejection::Attached) } else { Ok(volume) }
            }
            _ => Err(Rejection::RightChanged),
        }
    }

    fn other_sessions(&self, volume: VolumeId, writer: WriterId) -> Vec<SessionId> {
        let own = Access::Single(Some(writer));
        let is_other = |id: &SessionId| self.sessions.get(*id).is_some_and(|it| it.access != own);
        self.sessions.of_volume(volume, SessionId::NONE).filter(is_other).collect()
    }

    fn snapshot_of(&self, volume: VolumeId, id: VolumeId) -> Result<(VolumeId, u64), Rejection> {
        let snapshot = self.snapshots.get(id).filter(|snapshot| snapshot.volume == volume);
        snapshot.map(|snapshot| (id, snapshot.size)).ok_or(Rejection::UnknownVolume)
    }

    /// Ends the sessions on the rounds of a standby that is promoted, and counts them. A reader of
    /// the standby has such a session, and would never see the writes of clients.
    pub(super) fn end_round_readers(&mut self, old: &VolumeInfo) -> usize {
        let Some(fill) = old.fill.as_ref().filter(|fill| fill.is_standby()) else { return 0 };
        let is_round = |it: &&SnapshotInfo| {
            it.labels.contains_key(COMPLETE_LABEL)
                || fill.snapshot.is_some_and(|(id, _)| id == it.id)
        };
        let rounds =
            Vec::from_iter(self.snapshots.of_volume(old.id).filter(is_round).map(|it| it.id));
        rounds.into_iter().map(|id| self.sessions.remove_of(id)).sum()
    }

    /// What a clone of `source` inherits from. During a round, a standby mixes two instants.
    pub(super) fn whole_content(&self, source: VolumeId) -> Result<VolumeId, Rejection> {
        let Some(fill) = self.volumes.get(source).and_then(|it| it.fill.as_ref()) else {
            return Ok(source);
        };
        let round = fill.snapshot.filter(|_| fill.is_standby());
        round.map(|(id, _)| id).ok_or_else(|| fill.refusal())
    }

    /// Lets the fill of `volume` do without `snapshot`. Refuses unless `force` is set.
    pub(super) fn give_up_snapshot(
        &mut self,
        volume: VolumeId,
        snapshot: VolumeId,
        force: bool,
    ) -> Result<(), Rejection> {
        let fill = self.volumes.get(volume).and_then(|volume| volume.fill.as_deref());
        let Some(fill) = fill.filter(|it| it.snapshot.is_some_and(|(id, _)| id == snapshot)) else {
            return Ok(());
        };
        if !force {
            return Err(fill.refusal());
        }
        let fill = Arc::new(Fill { snapshot: None, ..fill.clone() });
        self.volumes.change(volume, |volume| volume.fill = Some(fill));
        Ok(())
    }
}

impl ShardReader {
    /// The standbys and the unfinished volumes, oldest first. Other volumes take no time.
    #[must_use]
    pub fn filled_volumes(&self) -> Vec<VolumeInfo> {
        self.shard.state.read().metadata.volumes.filled().cloned().collect()
    }
}
