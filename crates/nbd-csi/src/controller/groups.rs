//! The service `GroupController`: snapshots of several claims at one instant.
//!
//! The members are ordinary snapshots of the driver. They outlive their claims in the same way.

use std::collections::BTreeMap;

use nbd_api::kubernetes::Handle;
use nbd_api::{CreateSnapshotGroup, Snapshot, SnapshotGroup, UpdateSnapshot};
use nbd_api_client::requests;
use nbd_model::limits::SNAPSHOT_VOLUMES_MAX;
use tonic::{Code, Result, Status};
use tracing::info;

use super::delete::is_disowned;
use super::snapshots::{description, own, view};
use super::{ANCESTORS_LABEL, CREATED_BY, Controller, DRIVER, REQUEST_LABEL};
use crate::calls::lock;
use crate::parameters::{self, Parameters};
use crate::request::{digest, handle, missing, required, stored_name};
use crate::status::of_api;
use crate::v1;
use crate::v1::group_controller_service_capability::{Rpc, rpc};

/// The volumes of a request, by name.
type Sources<'a> = BTreeMap<&'a str, Handle<'a>>;

impl Controller {
    pub(crate) fn group_capabilities(
        &self,
        _: &v1::GroupControllerGetCapabilitiesRequest,
    ) -> Result<v1::GroupControllerGetCapabilitiesResponse> {
        let rpc = Some(Rpc { r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into() });
        let capabilities = vec![v1::GroupControllerServiceCapability { rpc }];
        Ok(v1::GroupControllerGetCapabilitiesResponse { capabilities })
    }

    pub(crate) fn create_group(
        &self,
        request: &v1::CreateVolumeGroupSnapshotRequest,
    ) -> Result<v1::CreateVolumeGroupSnapshotResponse> {
        let name = stored_name(&request.name)?;
        let sources = sources(&request.source_volume_ids)?;
        parameters::only(&request.parameters, &[])?;
        let locks = sources.keys().map(|volume| lock(&self.busy, volume));
        let _locks = (lock(&self.busy, &format!("@{name}"))?, locks.collect::<Result<Vec<_>>>()?);
        let taken = self.take_group(&name, &sources, &request.parameters)?;
        let id = taken.first().and_then(|it| it.group.clone()).ok_or_else(|| incomplete(&name))?;
        let mut members = Vec::new();
        for source in sources.values() {
            let snapshot = taken.iter().find(|it| it.volume == source.volume);
            let snapshot = self.label_member(snapshot.ok_or_else(|| incomplete(&id))?, *source)?;
            // Kubernetes finds the claim of a member by this handle.
            members.push(v1::Snapshot { source_volume_id: source.to_string(), ..view(snapshot) });
        }
        info!(group = id, name, volumes = members.len(), "group snapshot taken");
        Ok(v1::CreateVolumeGroupSnapshotResponse { group_snapshot: Some(group_view(&id, members)) })
    }

    /// Also finds the groups of others, for their import.
    pub(crate) fn get_group(
        &self,
        request: &v1::GetVolumeGroupSnapshotRequest,
    ) -> Result<v1::GetVolumeGroupSnapshotResponse> {
        let id = required("group_snapshot_id", &request.group_snapshot_id)?;
        let unknown = || Status::not_found(format!("there is no group snapshot {id:?}"));
        let group = self.group(id)?.ok_or_else(unknown)?;
        if !group.complete {
            return Err(incomplete(id));
        }
        check_members(&group, &request.snapshot_ids)?;
        let members = group.snapshots.into_iter().map(|it| self.import(it).map(view));
        let group_snapshot = Some(group_view(id, members.collect::<Result<_>>()?));
        Ok(v1::GetVolumeGroupSnapshotResponse { group_snapshot })
    }

    /// Deletes one member after the other, because each can be the last one of a deleted claim.
    pub(crate) fn delete_group(
        &self,
        request: &v1::DeleteVolumeGroupSnapshotRequest,
    ) -> Result<v1::DeleteVolumeGroupSnapshotResponse> {
        let id = required("group_snapshot_id", &request.group_snapshot_id)?;
        check_count("snapshot_ids", &request.snapshot_ids)?;
        if let Some(group) = self.group(id)? {
            check_members(&group, &request.snapshot_ids)?;
        }
        for member in &request.snapshot_ids {
            // An interrupted call can have deleted a member, but not yet its deleted claim.
            if self.snapshot(member)?.is_none_or(|it| it.group.as_deref() == Some(id)) {
                self.delete_snapshot(&v1::DeleteSnapshotRequest { snapshot_id: member.clone() })?;
            }
        }
        Ok(v1::DeleteVolumeGroupSnapshotResponse {})
    }

    /// Returns the snapshots of an earlier attempt, or takes them.
    fn take_group(
        &self,
        name: &str,
        sources: &Sources<'_>,
        given: &Parameters,
    ) -> Result<Vec<Snapshot>> {
        let volumes = Vec::from_iter(sources.keys().map(|&volume| volume.to_owned()));
        let summary = digest(&volumes.join("\0"));
        let found = self.snapshots(&own(None).named(name))?;
        if found.iter().any(|it| it.labels.get(REQUEST_LABEL) != Some(&summary)) {
            let message =
                format!("snapshots named {name:?} exist, but are no group of these volumes");
            return Err(Status::already_exists(message));
        }
        if found.len() == volumes.len() {
            return Ok(found);
        }
        let mut labels = parameters::labels(given);
        labels.insert(CREATED_BY.to_owned(), DRIVER.to_owned());
        labels.insert(REQUEST_LABEL.to_owned(), summary);
        let identify =
            |name: &String| self.live_volume(name).map(|it| (name.clone(), it.volume.id));
        let volume_ids = volumes.iter().map(identify).collect::<Result<_>>()?;
        let body = CreateSnapshotGroup {
            name: name.to_owned(),
            volumes,
            volume_ids,
            labels,
            ..CreateSnapshotGroup::default()
        };
        // With the same key, the cluster completes an interrupted attempt.
        let take = requests::take_snapshot_group(&body, Some(&digest(name)));
        Ok(self.api.ask(&take).map_err(of_api)?.snapshots)
    }

    /// The cluster gives all members the same labels, so those about a volume need another step.
    fn label_member(&self, snapshot: &Snapshot, source: Handle<'_>) -> Result<Snapshot> {
        if snapshot.labels.contains_key(ANCESTORS_LABEL) {
            return Ok(snapshot.clone());
        }
        let gone = || Status::aborted(format!("volume {:?} was deleted meanwhile", source.volume));
        let labels =
            description(self.volume(source.volume)?.ok_or_else(gone)?, source.is_encrypted);
        let labels = labels.into_iter().map(|(label, value)| (label, Some(value))).collect();
        self.api
            .ask(&requests::update_snapshot(snapshot, &UpdateSnapshot { labels }))
            .map_err(of_api)
    }

    /// The group without the members that Kubernetes has deleted.
    fn group(&self, id: &str) -> Result<Option<SnapshotGroup>> {
        // For CSI, an impossible id is only an unknown one.
        if !u64::from_str_radix(id, 16).is_ok_and(|it| it != 0 && format!("{it:016x}") == id) {
            return Ok(None);
        }
        let mut group = match self.api.ask(&requests::snapshot_group(id)).map_err(of_api) {
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            found => found?,
        };
        group.complete &= !group.snapshots.iter().any(is_disowned);
        group.snapshots.retain(|it| !is_disowned(it));
        Ok(Some(group).filter(|group| !group.snapshots.is_empty()))
    }
}

fn sources(ids: &[String]) -> Result<Sources<'_>> {
    ids.first().ok_or_else(|| missing("source_volume_ids"))?;
    check_count("source_volume_ids", ids)?;
    let mut sources = Sources::new();
    for id in ids {
        let source = handle("an id in source_volume_ids", id)?;
        if sources.insert(source.volume, source).is_some() {
            let message = format!("source_volume_ids names the volume {:?} twice", source.volume);
            return Err(Status::invalid_argument(message));
        }
    }
    Ok(sources)
}

fn check_count(field: &str, ids: &[String]) -> Result<()> {
    if ids.len() <= SNAPSHOT_VOLUMES_MAX {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "{field} has {} entries, but a group has at most {SNAPSHOT_VOLUMES_MAX}: select fewer",
        ids.len()
    )))
}

/// `ids` may still name members that are gone.
fn check_members(group: &SnapshotGroup, ids: &[String]) -> Result<()> {
    let has_all = group.snapshots.iter().all(|it| ids.contains(&it.export));
    if has_all && ids.len() <= group.volume_count as usize {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "snapshot_ids does not match the group: `nbdctl snapshot list --group {}` lists it",
        group.id
    )))
}

fn incomplete(group: &str) -> Status {
    Status::failed_precondition(format!("the group {group:?} lacks a snapshot: take a new one"))
}

fn group_view(id: &str, mut snapshots: Vec<v1::Snapshot>) -> v1::VolumeGroupSnapshot {
    for snapshot in &mut snapshots {
        id.clone_into(&mut snapshot.group_snapshot_id);
    }
    v1::VolumeGroupSnapshot {
        group_snapshot_id: id.to_owned(),
        creation_time: snapshots.first().and_then(|it| it.creation_time),
        snapshots,
        ready_to_use: true,
    }
}

#[cfg(test)]
mod tests {
    use nbd_api_client::Client;
    use nbd_testkit::{ScriptedReply, ScriptedServer};

    use super::*;

    #[test]
    fn a_control_api_without_groups_does_not_prove_that_a_group_is_gone() {
        let problem = r#"{"type": "/problems/not-found", "title": "Not found", "status": 404,
            "detail": "unknown path: see /docs for the API reference"}"#;
        let server = ScriptedServer::start([ScriptedReply::new(404, problem)]);
        let client = Client::new(server.url.parse().unwrap(), None, None).unwrap();
        let status = Controller::new(client, None).group("0000000000000001").unwrap_err();
        assert!(status.message().contains("upgrade"), "{status}");
    }
}
