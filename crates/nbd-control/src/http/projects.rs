//! The handlers for `/projects`.

use axum::Json;
use nbd_access::Project;
use nbd_api::Page;
use nbd_api::project::{ProjectUse, UpdateProject};
use nbd_health::cluster::map::MAP_SHARD;
use nbd_model::EventKind;
use nbd_rpc::v1::{self, Event};
use nbd_service::ByteSize;

use super::input::{Body, Params, Segments};
use crate::service::problem::ErrorResponse;
use crate::service::projects::Projects;
use crate::service::scope::Scope;

/// List projects
///
/// Lists the projects that have a quota or a volume. The token of a project sees only that one.
/// The sums lack the volumes of `missing_shards`.
#[utoipa::path(
    get, path = "/projects", tag = "access", operation_id = "listProjects",
    responses((status = 200, description = "The projects, by name.", body = Page<ProjectUse>))
)]
pub(super) async fn list(
    api: Scope,
    params: Params,
) -> Result<Json<Page<ProjectUse>>, ErrorResponse> {
    params.none()?;
    let own = api.caller.project.as_ref().map(Project::to_string);
    let Projects { by_name, mut failures } = api.projects(own.as_deref()).await;
    if failures.len() >= api.cluster.shards().ids().len()
        && let Some((_, error)) = failures.pop()
    {
        return Err(error.into());
    }
    let missing_shards = failures.iter().map(|(shard, _)| shard.0).collect();
    Ok(Json(Page { items: by_name.into_values().collect(), next: None, missing_shards }))
}

/// Change the quota of a project
///
/// A limit below the present use only refuses growth. The sums in the answer lack the shards that
/// are down. Needs format level 7.
#[utoipa::path(
    patch, path = "/projects/{name}", tag = "access", operation_id = "updateProject",
    params(("name" = String, Path, description = "The project's name.")),
    request_body(content = UpdateProject, description = "The limits to change."),
    responses((status = 200, description = "The project.", body = ProjectUse))
)]
pub(super) async fn update(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
    Body(mut fields): Body,
) -> Result<Json<ProjectUse>, ErrorResponse> {
    params.none()?;
    name.parse::<Project>().map_err(|error| ErrorResponse::invalid("name", error.to_string()))?;
    let (bytes, volumes) = (fields.quota_limit("quota"), fields.quota_limit("max_volumes"));
    fields.finish()?;
    let request = v1::SetQuotaRequest {
        to: None,
        project: name.clone(),
        bytes: bytes.map(|value| v1::QuotaLimit { value }),
        volumes: volumes.map(|value| v1::QuotaLimit { value }),
    };
    let deadline = api.deadline();
    let version = api.cluster.set_quota(MAP_SHARD, deadline.left(), request).await?.version;
    let changes = [
        bytes.map(|limit| change("quota", limit.map(ByteSize::new))),
        volumes.map(|limit| change("max-volumes", limit)),
    ];
    let changes = Vec::from_iter(changes.into_iter().flatten()).join(", ");
    if !changes.is_empty() {
        api.record(Event::of(EventKind::QuotaChanged, format!("project {name}: set {changes}")));
    }
    api.cluster.await_map(version, deadline.left()).await?;
    // Each leader enforces the quota of its own map.
    api.cluster.maps().await_nodes(version, api.list_deadline()).await;
    Ok(Json(api.projects(Some(&name)).await.entry(&name).clone()))
}

fn change(setting: &str, limit: Option<impl ToString>) -> String {
    let limit = limit.map(|limit| limit.to_string());
    format!("{setting} to {}", limit.as_deref().unwrap_or("none"))
}
