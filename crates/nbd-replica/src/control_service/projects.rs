//! Checks quotas, and executes the calls about projects at the shard's leader.

use std::collections::BTreeMap;

use bytes::Bytes;
use nbd_access::Project;
use nbd_model::limits::VOLUMES_MAX;
use nbd_model::quota::project_of;
use nbd_replica_core::sessions::hosted::{Admitted, NotAdmitted, ProjectPart};
use nbd_rpc::v1::NotBegun;
use nbd_rpc::{not_begun, v1};
use nbd_service::ByteSize;
use nbd_store::{ReadError, ShardReader};
use tonic::Status;

use super::leader::{ControlLeader, PAGE_BYTES_MAX, refused, run_error};

/// A listed project takes less than 128 bytes.
const PAGE_PROJECTS_MAX: usize = PAGE_BYTES_MAX / 128;

impl ControlLeader<'_> {
    /// Checks a command against the quotas.
    pub(super) async fn admit(&self, command: Bytes) -> Result<Admitted<'_>, Status> {
        self.shard.admit(command).await.map_err(|refusal| match refusal {
            NotAdmitted::OverQuota { project, excess } => {
                let text = excess.describe(&project, ByteSize::new);
                refused(v1::Conflict::LimitReached, None, 0, &text)
            }
            NotAdmitted::Unchecked { project, shard } => {
                let text = format!(
                    "cannot check the quota of project {project} while shard {shard} is down: see \
                     `nbdctl health`, and try again"
                );
                not_begun(NotBegun::NoLeader, text)
            }
            NotAdmitted::Leader(error) => run_error(&error),
        })
    }

    pub(super) async fn get_project(&self, project: &str) -> Result<v1::GetProjectReply, Status> {
        let part = self.shard.project_part(project).await;
        let ProjectPart { applied, pending, splits } = part.map_err(|error| run_error(&error))?;
        Ok(v1::GetProjectReply {
            bytes: applied.bytes,
            volumes: applied.volumes,
            pending_bytes: pending.bytes,
            pending_volumes: pending.volumes,
            splits: splits.into_iter().map(Into::into).collect(),
        })
    }

    pub(super) async fn list_projects(
        &self,
        request: v1::ListProjectsRequest,
    ) -> Result<v1::ListProjectsReply, Status> {
        self.read_as_leader(|_| ()).await?;
        let page = self.read_blocking(move |reader| page(reader, &request)).await;
        page.map_err(|error| Status::internal(error.to_string()))
    }
}

fn page(
    reader: &ShardReader,
    request: &v1::ListProjectsRequest,
) -> Result<v1::ListProjectsReply, ReadError> {
    let (only, after) = (request.only.as_str(), request.after.as_str());
    let is_listed = |name: &str| {
        name > after && (only.is_empty() || name == only) && name.parse::<Project>().is_ok()
    };
    let mut used = BTreeMap::<String, u64>::new();
    for volume in reader.volumes().into_iter().chain(reader.deleted_volumes(VOLUMES_MAX)) {
        if let Some(project) = project_of(&volume.name).filter(|name| is_listed(name)) {
            *used.entry(project.to_owned()).or_default() +=
                reader.stored().allocated_bytes(volume.id)? + reader.preserved_bytes(volume.id);
        }
    }
    let more = used.len() > PAGE_PROJECTS_MAX;
    let projects = used.into_iter().take(PAGE_PROJECTS_MAX).map(|(name, used)| {
        let (amount, _) = reader.project_amount(&name);
        v1::ListedProject { name, bytes: amount.bytes, volumes: amount.volumes, used }
    });
    Ok(v1::ListProjectsReply { projects: projects.collect(), more })
}
