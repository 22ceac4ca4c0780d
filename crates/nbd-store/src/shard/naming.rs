//! Deletions, renames and undeletes: the effect of their commands, and queries.
//!
//! A deleted volume that is kept has lost its name and its sessions, and nothing else. The store
//! treats its chunks and snapshots like any others, and commands and lists do not see it.

use std::sync::Arc;

use nbd_model::command::{GuardedDelete, NameVolume, SeenVolume};
use nbd_model::limits::{SNAPSHOTS_MAX, VOLUMES_MAX};
use nbd_model::{
    CommandHeader, CommandKind, LogIndex, Outcome, Rejection, SessionId, VolumeId, VolumeInfo,
};
use nbd_planted::{Fault, is_planted};

use super::reader::ShardReader;
use super::state::{Metadata, ShardState};

/// Deleted volumes give way when fewer further volumes or snapshots than this would fit.
const ROOM_MIN: usize = 1024;

/// What a deletion may take along. [`nbd_model::Command::DeleteVolume`] explains the fields.
#[derive(Debug, Clone, Copy)]
pub(super) struct Consent {
    pub(super) force: bool,
    pub(super) with_snapshots: bool,
    pub(super) when_unused: bool,
}

impl Consent {
    pub(super) const FULL: Self = Self { force: true, with_snapshots: true, when_unused: true };
}

impl ShardState {
    /// Deletes a volume for good. The overlay records one range of holes, whatever the size. The
    /// next checkpoint frees the slots.
    pub(super) fn delete_volume(
        &mut self,
        index: LogIndex,
        id: VolumeId,
        consent: Consent,
    ) -> Result<Outcome, Rejection> {
        self.metadata.check_deletion(id, consent)?;
        let sessions_ended = self.metadata.end_clients(id);
        self.discard_pending(id);
        for snapshot in Vec::from_iter(self.metadata.snapshots.of_volume(id).map(|it| it.id)) {
            self.hide_snapshot(snapshot);
        }
        if let Some(old) = self.metadata.volumes.remove(id) {
            self.retire_branch(&old, index);
        }
        Ok(Outcome::VolumeDeleted { sessions_ended })
    }

    pub(super) fn guarded_delete(
        &mut self,
        index: LogIndex,
        delete: &GuardedDelete,
    ) -> Result<Outcome, Rejection> {
        let GuardedDelete { volume, force, with_snapshots, when_unused, .. } = *delete;
        let consent = Consent { force, with_snapshots, when_unused };
        if !is_planted(Fault::LatePurgeDeletes) {
            self.metadata.check_unchanged(volume)?;
        }
        if delete.keep_until_ms == 0 {
            return self.delete_volume(index, volume.id, consent);
        }
        self.metadata.check_deletion(volume.id, consent)?;
        let sessions_ended = self.metadata.end_clients(volume.id);
        self.discard_pending(volume.id);
        self.metadata.volumes.change(volume.id, |volume| {
            leave_name(volume);
            (volume.modified_ms, volume.kept_until_ms) = (delete.now_ms, delete.keep_until_ms);
        });
        Ok(Outcome::VolumeDeleted { sessions_ended })
    }

    /// Gives the volume a name of this shard, or lets it wait for the redirect of another name.
    pub(super) fn name_volume(&mut self, naming: &NameVolume<'_>) -> Result<Outcome, Rejection> {
        let NameVolume { volume: seen, name, needs_redirect, now_ms } = *naming;
        let (metadata, id) = (&self.metadata, seen.id);
        if let Some(outcome) = metadata.naming_conflict(id, name) {
            return Ok(outcome);
        }
        metadata.check_unchanged(seen)?;
        if !needs_redirect && !metadata.may_own_name(self.shard, name) {
            return Err(Rejection::Moved);
        }
        if metadata.redirects.get(name).is_some() {
            return Err(Rejection::Redirected);
        }
        if metadata.is_in_use(id) {
            return Err(Rejection::Attached);
        }
        metadata.check_limits(&[], 1)?;
        let name_id = if is_planted(Fault::NameIdReused) { id } else { self.next_id() };
        let changed = self.metadata.volumes.change(id, |volume| {
            volume.wanted = Some((Arc::from(name), name_id));
            // The time of a deleted volume is that of its deletion.
            if !volume.is_deleted() || !needs_redirect {
                volume.modified_ms = now_ms;
            }
            if !needs_redirect {
                take_wanted_name(volume);
            }
        });
        Ok(Outcome::VolumeChanged(changed.ok_or(Rejection::UnknownVolume)?.into()))
    }
}

/// Forgets what belongs to the volume's name: the key of its creation, and its last writer.
fn leave_name(volume: &mut VolumeInfo) {
    (volume.key, volume.fingerprint) = (0, 0);
    volume.wanted = None;
    volume.forget_writers();
}

fn take_wanted_name(volume: &mut VolumeInfo) {
    if let Some((name, name_id)) = volume.wanted.take() {
        leave_name(volume);
        (volume.name, volume.name_id, volume.kept_until_ms) = (name, name_id, 0);
    }
}

impl Metadata {
    /// The volume with this id, unless it was deleted.
    pub(super) fn live_volume(&self, id: VolumeId) -> Option<&VolumeInfo> {
        self.volumes.get(id).filter(|volume| !volume.is_deleted())
    }

    /// Whether the command would use or change a deleted volume, or one of its snapshots.
    pub(super) fn is_about_deleted(&self, header: &CommandHeader) -> bool {
        use CommandKind as Kind;
        // A deleted volume has no session, and its flatten continues. The others check the name.
        let is_exempt = matches!(header.kind, Kind::Write | Kind::Trim | Kind::WriteZeroes)
            || matches!(header.kind, Kind::CopyInherited | Kind::GuardedDelete | Kind::NameVolume)
            || matches!(header.kind, Kind::SetRedirect | Kind::RemoveRedirect)
            || matches!(header.kind, Kind::ConfirmClone | Kind::DiscardClone);
        !is_exempt && self.is_of_deleted(header.volume) && !is_planted(Fault::DeletedVolumeUsable)
    }

    /// Whether `id` is a deleted volume, or one of its snapshots.
    pub(super) fn is_of_deleted(&self, id: VolumeId) -> bool {
        let owner = || self.snapshots.get(id).map_or(id, |snapshot| snapshot.volume);
        // Each read of a client asks, and usually no volume is kept.
        self.volumes.deleted().len() > 0
            && self.volumes.get(owner()).is_some_and(VolumeInfo::is_deleted)
    }

    /// Ends the wait of a rename or undelete. A client that has attached meanwhile cancels it.
    pub(super) fn end_naming(&mut self, id: VolumeId, has_redirect: bool) {
        let takes_name = has_redirect && !self.is_in_use(id);
        self.volumes.change(id, |volume| match takes_name {
            true => take_wanted_name(volume),
            false => volume.wanted = None,
        });
    }

    /// The outcome of naming the volume `id`, if a volume of this shard has or wants the name.
    pub(super) fn naming_conflict(&self, id: VolumeId, name: &str) -> Option<Outcome> {
        Some(match self.volumes.by_name(name).or_else(|| self.volumes.by_wanted(name))? {
            // The command is repeated.
            own if own.id == id => Outcome::VolumeChanged(own.clone().into()),
            other => Outcome::VolumeExists(other.clone().into()),
        })
    }

    pub(super) fn check_unchanged(&self, seen: SeenVolume) -> Result<(), Rejection> {
        let volume = self.volumes.get(seen.id).filter(|volume| !volume.needs_redirect);
        volume.filter(|it| SeenVolume::from(*it) == seen).map(drop).ok_or(Rejection::UnknownVolume)
    }

    fn check_deletion(&self, id: VolumeId, consent: Consent) -> Result<(), Rejection> {
        let Consent { force, with_snapshots, when_unused } = consent;
        let has_clones = |snapshot| !self.clones_of(snapshot).is_empty();
        if with_snapshots && !when_unused && self.snapshots.of_volume(id).any(has_clones) {
            Err(Rejection::HasClones)
        } else if self.volumes.get(id).is_none() {
            Err(Rejection::UnknownVolume)
        } else if !with_snapshots && self.snapshots.of_volume(id).next().is_some() {
            Err(Rejection::HasSnapshots)
        } else if !force && self.has_clients(id) {
            Err(Rejection::Attached)
        } else {
            Ok(())
        }
    }

    /// The id of a volume, followed by those of its snapshots.
    fn exports(&self, id: VolumeId) -> impl Iterator<Item = VolumeId> {
        std::iter::once(id).chain(self.snapshots.of_volume(id).map(|snapshot| snapshot.id))
    }

    fn has_clients(&self, id: VolumeId) -> bool {
        self.exports(id).any(|id| self.sessions.of_volume(id, SessionId::NONE).next().is_some())
    }

    /// A device reconnects by the name, also while it has no session.
    fn is_in_use(&self, id: VolumeId) -> bool {
        self.has_clients(id) || self.volumes.get(id).is_some_and(|it| self.refuses_others(it))
    }

    /// Ends the sessions of a volume and its snapshots, and counts them.
    fn end_clients(&mut self, id: VolumeId) -> u32 {
        let exports = Vec::from_iter(self.exports(id));
        let ended: usize = exports.into_iter().map(|id| self.sessions.remove_of(id)).sum();
        u32::try_from(ended).expect("sessions are bounded")
    }
}

impl ShardReader {
    /// The volume with this id, also if it was deleted and is only kept.
    #[must_use]
    pub fn stored_volume(&self, id: VolumeId) -> Option<VolumeInfo> {
        self.shard.state.read().metadata.volumes.get(id).cloned()
    }

    /// At most `limit` deleted volumes, in the order in which their time ends.
    #[must_use]
    pub fn deleted_volumes(&self, limit: usize) -> Vec<VolumeInfo> {
        self.shard.state.read().metadata.volumes.deleted().take(limit).cloned().collect()
    }

    /// The bytes of all deleted volumes without their snapshots, as of the last checkpoint.
    #[must_use]
    pub fn deleted_bytes(&self) -> u64 {
        let volumes = &self.shard.state.read().metadata.volumes;
        volumes.deleted().map(|volume| self.checkpointed_bytes(volume.branch)).sum()
    }

    /// Whether the shard is close to a maximum number of volumes or snapshots, and `id` counts.
    #[must_use]
    pub fn crowds_shard(&self, id: VolumeId) -> bool {
        let metadata = &self.shard.state.read().metadata;
        metadata.volumes.len() + ROOM_MIN > VOLUMES_MAX
            || metadata.snapshots.len() + ROOM_MIN > SNAPSHOTS_MAX
                && metadata.snapshots.of_volume(id).next().is_some()
    }
}
