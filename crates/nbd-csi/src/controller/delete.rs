//! Deletes volumes and snapshots.
//!
//! In Kubernetes, a snapshot outlives its volume. In the cluster it cannot. Such a volume is
//! therefore labelled and emptied, and goes with its last snapshot. No call forces a client out.

use nbd_api::{CopyKind, ProblemType, ResizeVolume, Snapshot, UpdateVolume};
use nbd_api_client::requests;
use nbd_model::snapshot::KEEP_LABEL;
use tonic::{Result, Status};
use tracing::info;

use super::{CREATED_BY, Controller, DELETED, DRIVER, is_deleted, split_id};
use crate::calls::lock;
use crate::limits::DELETED_SIZE;
use crate::request::required;
use crate::status::of_api;
use crate::v1;

impl Controller {
    pub(crate) fn delete(
        &self,
        request: &v1::DeleteVolumeRequest,
    ) -> Result<v1::DeleteVolumeResponse> {
        let name = required("volume_id", &request.volume_id)?;
        let _lock = lock(&self.busy, name)?;
        if !self.try_delete(name)? {
            self.label_as_deleted(name)?;
            if !self.delete_labelled(name)? {
                self.resize(name, ResizeVolume { size: DELETED_SIZE, force: true })?;
                info!(volume = name, "volume emptied; it stays for its snapshots");
            }
        }
        Ok(v1::DeleteVolumeResponse {})
    }

    pub(crate) fn delete_snapshot(
        &self,
        request: &v1::DeleteSnapshotRequest,
    ) -> Result<v1::DeleteSnapshotResponse> {
        let id = required("snapshot_id", &request.snapshot_id)?;
        if let Some((volume, _)) = split_id(id) {
            let _lock = lock(&self.busy, volume)?;
            if let Some(snapshot) = self.snapshot(id)? {
                self.remove_snapshot(&snapshot)?;
            }
            // A rollback rescues a deleted volume. It restores the size, but keeps the label.
            let emptied = self.volume(volume)?.filter(|found| found.volume.size == DELETED_SIZE);
            if emptied.as_ref().is_some_and(is_deleted) {
                self.delete_labelled(volume)?;
            }
        }
        Ok(v1::DeleteSnapshotResponse {})
    }

    /// Returns false if snapshots keep the volume.
    fn try_delete(&self, name: &str) -> Result<bool> {
        match self.api.send(&requests::delete_volume(name)) {
            Ok(_) => info!(volume = name, "volume deleted"),
            Err(error) => match error.problem_type() {
                Some(ProblemType::NotFound) => {}
                Some(ProblemType::VolumeHasSnapshots) => return Ok(false),
                Some(ProblemType::VolumeAttached) => return Err(in_use(name)),
                _ => return Err(of_api(error)),
            },
        }
        Ok(true)
    }

    fn label_as_deleted(&self, name: &str) -> Result<()> {
        let Some(found) = self.volume(name)? else { return Ok(()) };
        // A shrink ignores clients. The refused deletion has only ruled out a single writer.
        if found.attached.unwrap_or(found.sessions) > 0 {
            return Err(in_use(name));
        }
        // An emptied volume gets no more backups, so health must not ask for them.
        let stale = CopyKind::ALL.map(|kind| (kind.time_label().to_owned(), None));
        let change = UpdateVolume {
            labels: stale
                .into_iter()
                .chain([(DELETED.to_owned(), Some("true".to_owned()))])
                .collect(),
            snapshot_schedule: found.volume.snapshot_schedule.map(|_| "none".to_owned()),
            ..UpdateVolume::default()
        };
        self.update(name, &change)
    }

    /// Deletes the snapshots that Kubernetes would never delete, and then tries the volume.
    fn delete_labelled(&self, name: &str) -> Result<bool> {
        for snapshot in self.snapshots(&requests::snapshots(Some(name)))? {
            if !outlives_volume(&snapshot) {
                self.remove_snapshot(&snapshot)?;
            }
        }
        self.try_delete(name)
    }

    fn remove_snapshot(&self, snapshot: &Snapshot) -> Result<()> {
        match self.api.send(&requests::delete_snapshot(snapshot).when_unused(true)) {
            Ok(_) => info!(snapshot = snapshot.export, "snapshot deleted"),
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(of_api(error)),
        }
        Ok(())
    }
}

pub(super) fn outlives_volume(Snapshot { labels, .. }: &Snapshot) -> bool {
    labels.get(CREATED_BY).is_some_and(|by| by == DRIVER) || labels.contains_key(KEEP_LABEL)
}

fn in_use(name: &str) -> Status {
    Status::failed_precondition(format!(
        "volume {name:?} is in use: `nbdctl session list` shows its clients, and `nbdctl volume \
         fence` ends a writer whose machine is gone"
    ))
}
