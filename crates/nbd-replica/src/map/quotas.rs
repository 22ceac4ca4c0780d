//! Changes the quota of a project in the map.

use nbd_access::Project;
use nbd_model::quota::{QUOTAS_MAX, Quota};
use nbd_model::{ClusterMap, FormatLevel};
use nbd_rpc::v1;
use tonic::Status;

use super::MapEditor;

impl MapEditor {
    /// Returns the first version of the map that has the change.
    pub(super) async fn set_quota(&self, request: v1::SetQuotaRequest) -> Result<u64, Status> {
        let project = request.project.parse::<Project>();
        project.map_err(|error| Status::invalid_argument(error.to_string()))?;
        // Unlike the other settings, quotas have always had the problem type `upgrade-required`.
        self.require_level(FormatLevel::HEALING, "quotas need")
            .map_err(|it| nbd_rpc::conflicting(v1::Conflict::UpgradeRequired, it.message()))?;
        self.update(|map| apply(map, request)).await
    }
}

fn apply(map: &mut ClusterMap, request: v1::SetQuotaRequest) -> Result<(), Status> {
    let old = map.quotas.remove(&request.project).unwrap_or_default();
    let new = Quota {
        bytes: request.bytes.map_or(old.bytes, |limit| limit.value),
        volumes: request.volumes.map_or(old.volumes, |limit| limit.value),
    };
    if new != Quota::default() {
        map.quotas.insert(request.project, new);
    }
    if map.quotas.len() > QUOTAS_MAX {
        return Err(Status::resource_exhausted(format!(
            "{QUOTAS_MAX} projects have a quota already: remove one with `nbdctl project set NAME \
             --quota none --max-volumes none`"
        )));
    }
    Ok(())
}
