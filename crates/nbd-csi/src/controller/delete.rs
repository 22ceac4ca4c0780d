//! Deletes volumes and snapshots.
//!
//! In Kubernetes, a snapshot outlives its volume. In the cluster it cannot. Such a volume is
//! therefore labelled, and goes with its last VolumeSnapshot. It is emptied once the cluster would
//! have freed it. [`nbd_api::claims`] has the labels. No call forces a client out.

use std::time::Duration;

use nbd_api::claims::{
    EMPTIED_BYTES, EMPTYING_LABEL, KEPT_BRANCH_LABEL, KEPT_LABELS, KEPT_SCHEDULE_LABEL,
    KEPT_UNTIL_LABEL,
};
use nbd_api::{
    CopyKind, ProblemType, ResizeVolume, Snapshot, Timestamp, UpdateSnapshot, UpdateVolume, Volume,
    VolumeDetails,
};
use nbd_api_client::{ListScope, requests};
use nbd_model::snapshot::KEEP_LABEL;
use tonic::{Result, Status};
use tracing::{info, warn};

use super::{CREATED_BY, Controller, DELETED, DRIVER, split_id};
use crate::calls::lock;
use crate::request::{handle, required};
use crate::status::of_api;
use crate::v1;

impl Controller {
    pub(crate) fn delete(
        &self,
        request: &v1::DeleteVolumeRequest,
    ) -> Result<v1::DeleteVolumeResponse> {
        let name = handle("volume_id", &request.volume_id)?.volume;
        let _lock = lock(&self.busy, name)?;
        if !self.try_delete(name, false)?
            && let Some(found) = self.volume(name)?
        {
            check_unused(&found)?;
            if self.is_needed(name)? {
                let labelled = self.label_as_deleted(found)?;
                self.settle(&labelled)?;
            } else if found.volume.is_deleted_claim() {
                self.settle(&found)?;
            } else {
                self.try_delete(name, true)?;
            }
        }
        Ok(v1::DeleteVolumeResponse {})
    }

    pub(crate) fn delete_snapshot(
        &self,
        request: &v1::DeleteSnapshotRequest,
    ) -> Result<v1::DeleteSnapshotResponse> {
        let id = required("snapshot_id", &request.snapshot_id)?;
        if let Some((name, _)) = split_id(id) {
            let _lock = lock(&self.busy, name)?;
            let deleted = self.volume(name)?.filter(|found| found.volume.is_deleted_claim());
            match self.snapshot(id)? {
                Some(snapshot) if deleted.as_ref().is_some_and(|it| is_kept(&it.volume)) => {
                    self.disown_snapshot(&snapshot)?;
                }
                Some(snapshot) => self.remove_snapshot(&snapshot)?,
                None => {}
            }
            if let Some(found) = deleted {
                self.settle(&found)?;
            }
        }
        Ok(v1::DeleteSnapshotResponse {})
    }

    /// Empties the labelled volumes whose time has ended. The next sweep repeats what fails.
    pub(crate) fn sweep(&self) {
        let list = requests::volumes().labelled(DELETED, "true");
        let labelled = match self.api.collect(&list, ListScope::All) {
            Ok(page) => page.items,
            Err(error) => return warn!(%error, "cannot list the volumes of deleted claims"),
        };
        let is_due = |volume: &Volume| volume.claim_kept_until().is_some() && !is_kept(volume);
        let settle = |name: &str| {
            let Some(_lock) = self.busy.try_lock(name) else { return Ok(()) };
            let found = self.volume(name)?.filter(|found| is_due(&found.volume));
            found.map_or(Ok(()), |found| self.settle(&found))
        };
        for Volume { name, .. } in labelled.into_iter().filter(is_due) {
            if let Err(status) = settle(&name) {
                warn!(volume = name, reason = status.message(), "cannot empty a deleted claim");
            }
        }
    }

    /// Takes the steps that are due for the volume of a deleted claim.
    fn settle(&self, found: &VolumeDetails) -> Result<()> {
        let (volume, name) = (&found.volume, found.volume.name.as_str());
        if is_kept(volume) {
            return self.hand_over(found);
        }
        if !volume.is_emptied_claim() {
            check_unused(found)?;
            let marked = self.relabel(name, [(EMPTYING_LABEL, Some("true".to_owned()))])?;
            if marked.claim_kept_until().is_none() || is_kept(&marked) {
                info!(volume = name, "volume was undeleted meanwhile");
                return self.relabel(name, [(EMPTYING_LABEL, None)]).map(drop);
            }
        }
        let snapshots = self.snapshots(&requests::snapshots(Some(name)))?;
        for snapshot in snapshots.iter().filter(|it| !outlives_volume(it)) {
            self.remove_snapshot(snapshot)?;
        }
        if !volume.is_emptied_claim() {
            self.resize(name, ResizeVolume { size: EMPTIED_BYTES, force: true })?;
            info!(volume = name, "volume emptied");
        }
        if !self.try_delete(name, false)? {
            return self.relabel(name, KEPT_LABELS.map(|label| (label, None))).map(drop);
        }
        // An undelete would bring back no data.
        if found.keep_deleted_seconds > Some(0)
            && let Err(error) = self.api.send(&requests::purge_volume(&volume.id))
        {
            warn!(volume = name, %error, "cannot purge the emptied volume");
        }
        Ok(())
    }

    /// Lets the cluster keep a volume that no snapshot needs, unless that would shorten its time.
    fn hand_over(&self, found: &VolumeDetails) -> Result<()> {
        let name = found.volume.name.as_str();
        // The volume then stays until its own time ends.
        let Ok(until) = self.end_of_keeping(found.keep_deleted_seconds) else { return Ok(()) };
        if Some(until) < found.volume.claim_kept_until() || self.is_needed(name)? {
            return Ok(());
        }
        // An undelete first returns the volume with its labels. No sweep may empty it then.
        if self.relabel(name, [(KEPT_UNTIL_LABEL, Some(until.to_string()))])?.is_deleted_claim() {
            self.try_delete(name, true)?;
        }
        Ok(())
    }

    /// The time until which the cluster would keep a volume after a deletion now. A control API of
    /// an earlier release reports no `seconds` with the volume.
    fn end_of_keeping(&self, seconds: Option<u64>) -> Result<Timestamp> {
        let ask = || match self.api.ask(&requests::plan()) {
            Ok(plan) => Ok(plan.settings.keep_deleted_seconds),
            // A cluster without a map keeps nothing.
            Err(error) if error.problem().is_some_and(|it| it.status == 409) => Ok(0),
            Err(error) => Err(Status::unavailable(format!(
                "cannot learn how long the cluster keeps deleted volumes, so the volume stays: \
                 {error}; upgrade the control API, or run `nbdctl health`"
            ))),
        };
        let time = Duration::from_secs(seconds.map_or_else(ask, Ok)?);
        Ok(Timestamp::now().checked_add(time).unwrap_or(Timestamp::MAX))
    }

    /// Whether the volume has a snapshot that must stay.
    fn is_needed(&self, name: &str) -> Result<bool> {
        Ok(self.snapshots(&requests::snapshots(Some(name)))?.iter().any(outlives_volume))
    }

    /// Takes one step, which an undelete reverses. Returns false if snapshots keep the volume.
    fn try_delete(&self, name: &str, with_snapshots: bool) -> Result<bool> {
        let request = requests::delete_volume(name);
        match self.api.send(&request.with_snapshots(with_snapshots).when_unused(with_snapshots)) {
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

    /// Returns the labelled volume. A repetition does not extend the time.
    fn label_as_deleted(&self, mut found: VolumeDetails) -> Result<VolumeDetails> {
        let (volume, name) = (&found.volume, found.volume.name.clone());
        if !volume.is_deleted_claim() {
            let until = self.end_of_keeping(found.keep_deleted_seconds)?;
            let labels = [
                (DELETED, Some("true".to_owned())),
                (KEPT_UNTIL_LABEL, Some(until.to_string())),
                (KEPT_BRANCH_LABEL, Some(volume.branch_or_id().to_owned())),
                (KEPT_SCHEDULE_LABEL, volume.snapshot_schedule.clone()),
                (EMPTYING_LABEL, None),
            ];
            // The volume gets no more backups, so health must not ask for them.
            let stale = CopyKind::ALL.map(|kind| (kind.time_label(), None));
            found.volume = self.relabel(&name, labels.into_iter().chain(stale))?;
        }
        // New automatic snapshots would displace the old ones.
        if found.volume.snapshot_schedule.is_some() {
            let snapshot_schedule = Some("none".to_owned());
            self.update(&name, &UpdateVolume { snapshot_schedule, ..UpdateVolume::default() })?;
        }
        Ok(found)
    }

    /// Sets and removes labels in one step. Returns the volume as it is right after that step.
    pub(super) fn relabel(
        &self,
        name: &str,
        labels: impl IntoIterator<Item = (&'static str, Option<String>)>,
    ) -> Result<Volume> {
        let labels = labels.into_iter().map(|(label, value)| (label.to_owned(), value)).collect();
        let change = UpdateVolume { labels, ..UpdateVolume::default() };
        self.api.ask(&requests::update_volume(name, &change)).map_err(of_api)
    }

    /// Hides a snapshot from Kubernetes. It then goes with its volume, or returns with it.
    fn disown_snapshot(&self, snapshot: &Snapshot) -> Result<()> {
        let labels = [(CREATED_BY, None), (KEEP_LABEL, None), (DELETED, Some("true".to_owned()))];
        let change = UpdateSnapshot { labels: labels.map(|(name, it)| (name.into(), it)).into() };
        self.api.look_up(&requests::update_snapshot(snapshot, &change)).map_err(of_api)?;
        info!(snapshot = snapshot.export, "snapshot deleted; it is kept with its volume");
        Ok(())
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

/// Whether Kubernetes has deleted the snapshot, and nobody has protected it since.
pub(super) fn is_disowned(snapshot: &Snapshot) -> bool {
    snapshot.labels.contains_key(DELETED) && !outlives_volume(snapshot)
}

/// Whether the volume's claim was deleted, and its data must still stay.
fn is_kept(volume: &Volume) -> bool {
    volume.claim_kept_until().is_some_and(|until| Timestamp::now() < until)
}

/// A shrink ignores clients, and so does a label.
fn check_unused(found: &VolumeDetails) -> Result<()> {
    let is_unused = found.attached.unwrap_or(found.sessions) == 0;
    is_unused.then_some(()).ok_or_else(|| in_use(&found.volume.name))
}

fn in_use(name: &str) -> Status {
    Status::failed_precondition(format!(
        "volume {name:?} is in use: `nbdctl session list` shows its clients, and `nbdctl volume \
         fence` ends a writer whose machine is gone"
    ))
}

#[cfg(test)]
mod tests {
    use nbd_api_client::Client;
    use nbd_testkit::{ScriptedReply as Reply, ScriptedServer};
    use tonic::Code;

    use super::*;

    #[test]
    fn an_unknown_time_of_keeping_is_not_zero() {
        let plan = r#"{"map_version": 1, "placement": "manual", "replace_after_seconds": 1,
            "keep_deleted_seconds": 3600, "actions": [], "obstacles": []}"#;
        for (reply, expected) in [
            (Reply::new(200, plan), Ok(true)),
            (Reply::problem(409, "conflict"), Ok(false)),
            (Reply::problem(403, "forbidden"), Err(Code::Unavailable)),
            (Reply::problem(503, "unavailable"), Err(Code::Unavailable)),
        ] {
            let server = ScriptedServer::start([reply]);
            let client = Client::new(server.url.parse().unwrap(), None, None).unwrap();
            let end = Controller::new(client, None).end_of_keeping(None);
            assert_eq!(end.map(|end| Timestamp::now() < end).map_err(|it| it.code()), expected);
        }
    }
}
