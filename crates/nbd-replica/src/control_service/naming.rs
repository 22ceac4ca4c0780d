//! Deletes, renames and undeletes volumes at the shard's leader.

use bytes::Bytes;
use nbd_front::unix_time_ms;
use nbd_model::cluster_map::KEEP_DELETED_MAX;
use nbd_model::command::{self, GuardedDelete, NameVolume, SeenVolume};
use nbd_model::{FormatLevel, Outcome, Rejection, VolumeId};
use nbd_replica_core::disk::write_times::millis;
use nbd_rpc::v1;
use tonic::Status;
use tracing::info;

use super::leader::{
    ControlLeader, count, encode_error, refused, run_error, unexpected, unknown_volume,
};
use super::moved::Subject;
use super::snapshots::with_snapshots;
use super::{check, wire};

/// The volume must be in this shard, and also its new name unless that gets a redirect.
pub(super) fn subject(request: &v1::NameVolumeRequest) -> Subject {
    let name = if request.needs_redirect { "" } else { &request.name };
    Subject::change().id(request.volume).name(name)
}

impl ControlLeader<'_> {
    pub(super) async fn delete(
        &self,
        request: &v1::DeleteVolumeRequest,
    ) -> Result<v1::DeleteVolumeReply, Status> {
        let volume = check::volume(request.volume)?;
        let (command, kept_until_ms) = self.deletion(volume, request).await?;
        if !request.force {
            self.end_lost_clients(volume, request.with_snapshots).await?;
        }
        match self.run(command).await? {
            Outcome::VolumeDeleted { sessions_ended } => {
                let is_kept = (kept_until_ms != 0).then_some(true);
                info!(volume = %volume.0, sessions_ended, is_kept, "deleted a volume");
                Ok(v1::DeleteVolumeReply { sessions_ended, kept_until_ms })
            }
            // After a retry, "not found" would count as a success.
            Outcome::Rejected(Rejection::UnknownVolume) => {
                Err(match self.reader().volume(volume) {
                    Some(_) => {
                        Status::failed_precondition("the volume has got another name meanwhile")
                    }
                    None => unknown_volume(),
                })
            }
            Outcome::Rejected(Rejection::Attached) => Err(self.is_attached(volume)),
            Outcome::Rejected(Rejection::HasSnapshots) => Err(self.has_snapshots(volume)),
            Outcome::Rejected(Rejection::HasClones) => {
                Err(self.has_clones("snapshots of the volume", &self.reader().snapshots_of(volume)))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// The command for a request, and the time until which it keeps the volume.
    async fn deletion(
        &self,
        id: VolumeId,
        request: &v1::DeleteVolumeRequest,
    ) -> Result<(Bytes, u64), Status> {
        let v1::DeleteVolumeRequest { force, with_snapshots, when_unused, purge, .. } = *request;
        // Each of the two maps can be the newer one.
        let own_ms = self.cluster.map().map_or(0, |map| millis(map.keep_deleted));
        let keep_ms = own_ms.max(request.keep_ms).min(millis(KEEP_DELETED_MAX));
        if keep_ms > 0 || purge {
            self.require_level(FormatLevel::GROWTH, "deleted volumes").await?;
        }
        let level = self.reader().format_level();
        if level < FormatLevel::GROWTH {
            // Below their level, a shard has no snapshots, and its log must not contain the flag.
            let command = match (with_snapshots && level >= FormatLevel::SNAPSHOTS, when_unused) {
                (true, true) => command::encode_delete_volume_when_unused(id, force),
                (true, false) => command::encode_delete_volume_with_snapshots(id, force),
                (false, _) => command::encode_delete_volume(id, force),
            };
            return Ok((command, 0));
        }
        // An earlier control API sends no id of the name.
        let name_id = match request.name_id {
            0 => self.reader().stored_volume(id).map_or(id, |volume| volume.name_id),
            name_id => VolumeId(name_id),
        };
        if purge {
            return Ok((GuardedDelete::purge(id, name_id).encode(), 0));
        }
        let (volume, now_ms) = (SeenVolume { id, name_id, is_deleted: false }, unix_time_ms());
        let keep_until_ms = if keep_ms == 0 { 0 } else { now_ms.saturating_add(keep_ms) };
        let delete =
            GuardedDelete { volume, force, with_snapshots, when_unused, now_ms, keep_until_ms };
        Ok((delete.encode(), keep_until_ms))
    }

    pub(super) async fn name_volume(
        &self,
        request: &v1::NameVolumeRequest,
    ) -> Result<v1::NameVolumeReply, Status> {
        let v1::NameVolumeRequest { ref name, is_deleted, needs_redirect, now_ms, .. } = *request;
        let (id, name_id) = (check::volume(request.volume)?, check::volume(request.name_id)?);
        check::name(name)?;
        self.require_level(FormatLevel::GROWTH, "renames").await?;
        if needs_redirect {
            self.check_foreign_name(name)?;
        } else {
            let admitted = self.shard.admit_volume(name);
            admitted.map_err(|error| Status::failed_precondition(error.to_string()))?;
        }
        self.check_new_name(name).await?;
        let volume = SeenVolume { id, name_id, is_deleted };
        let command = NameVolume { volume, name, needs_redirect, now_ms }.encode();
        let admitted = self.admit(command.map_err(encode_error)?).await?;
        // A retry must succeed, although a client may have attached to the new name meanwhile.
        if self.reader().volume_by_name(name).is_none() {
            self.end_lost_clients(id, true).await?;
            if self.reader().sessions_of(id) == 0 {
                self.shard.free_silent_right(id).await.map_err(|error| run_error(&error))?;
            }
        }
        match admitted.run().await.map_err(|error| run_error(&error))? {
            Outcome::VolumeChanged(info) => {
                let wanted = info.wanted.as_ref().filter(|(wanted, _)| **wanted == **name);
                let wanted_id = wanted.map_or(0, |(_, name_id)| name_id.0);
                info!(volume = %id.0, name, is_pending = wanted.is_some(), "named a volume");
                Ok(v1::NameVolumeReply { volume: Some(wire::volume(&info)), wanted_id })
            }
            Outcome::Rejected(Rejection::UnknownVolume) => Err(unknown_volume()),
            Outcome::Rejected(Rejection::Attached) => Err(self.is_attached(id)),
            // A name is refused for the same reasons as that of a new volume.
            other => Err(self.new_volume_reply(name, other).err().unwrap_or_else(unknown_volume)),
        }
    }

    /// Closes the sessions whose clients are gone. Fails while a single writer may return.
    async fn end_lost_clients(&self, volume: VolumeId, of_snapshots: bool) -> Result<(), Status> {
        self.check_not_held(volume).await?;
        for id in with_snapshots(self.reader(), volume) {
            if of_snapshots || id == volume {
                self.close_lost(id).await?;
            }
        }
        // A writer may have come and lost its connection meanwhile.
        self.check_not_held(volume).await
    }

    fn is_attached(&self, volume: VolumeId) -> Status {
        let ids = with_snapshots(self.reader(), volume).into_iter();
        let sessions = count(ids.map(|id| self.reader().sessions_of(id)).sum());
        let text = format!("the volume has {sessions} sessions");
        refused(v1::Conflict::Attached, self.reader().volume(volume).as_ref(), sessions, &text)
    }
}
