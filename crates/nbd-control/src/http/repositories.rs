//! The handlers for `/repositories`.

use axum::Json;
use axum::extract::ConnectInfo;
use axum::http::{Extensions, StatusCode};
use axum::response::Response;
use nbd_api::repository::{
    AddRepository, BackedUpVolume, Backup, Repository, RepositoryAccess, RestoreVolume, StartBackup,
};
use nbd_api::{Operation, PREFIX, Page, ProblemType};
use nbd_health::paging::cursor;
use nbd_model::limits::VOLUME_NAME_BYTES_MAX;
use nbd_service::http::{ClientAddress, Encrypted};

use super::input::{Body, Params, Segments};
use super::location::with_location;
use super::volume_list::labels_of;
use crate::background::repositories::requested;
use crate::background::repositories::search::{self, Found, Summary, Wanted};
use crate::background::{Context, repositories, restores};
use crate::service::problem::ErrorResponse;
use crate::service::scope::{Scope, restricted};

/// S3 allows 1,024 bytes for a whole path.
const LOCATION_BYTES_MAX: usize = 900;

/// Add a repository
///
/// At least one control API must be able to open the repository, and to write to it. The cluster
/// keeps the key and the credentials sealed. Not for the token of a project. Safe to repeat.
#[utoipa::path(
    post, path = "/repositories", tag = "backups", operation_id = "addRepository",
    request_body = AddRepository,
    responses((status = 201, description = "The repository.", body = Repository))
)]
pub(super) async fn add(
    api: Context,
    params: Params,
    Body(mut fields): Body,
) -> Result<(StatusCode, Json<Repository>), ErrorResponse> {
    refuse_project(&api)?;
    params.none()?;
    let name = fields.text("name", 0..=usize::MAX);
    let location = fields.text("location", 1..=LOCATION_BYTES_MAX);
    let request = AddRepository {
        name: fields.required("name", name),
        location: fields.required("location", location),
        key: fields.typed("key", "a string"),
        variables: fields.typed("variables", "an object of strings").unwrap_or_default(),
        ca_certificates: fields.text("ca_certificates", 0..=usize::MAX),
        replace: fields.flag("replace"),
        create: fields.flag("create"),
    };
    fields.finish()?;
    Ok((StatusCode::CREATED, Json(repositories::add(&api, request).await?)))
}

/// For the changes on routes that projects may read.
fn refuse_project(api: &Scope) -> Result<(), ErrorResponse> {
    let refusal = |project| restricted(project, "this request needs a token without a project");
    api.caller.project.as_ref().map(refusal).map_or(Ok(()), Err)
}

/// Get the key and the credentials of a repository
///
/// Only for an admin of the whole cluster, and only with TLS or from the same machine. The audit
/// log records each request.
#[utoipa::path(
    post, path = "/repositories/{name}/access", tag = "backups",
    operation_id = "getRepositoryAccess",
    params(("name" = String, Path, description = "The repository's name.")),
    responses((status = 200, description = "The secrets.", body = RepositoryAccess))
)]
pub(super) async fn access(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
    extensions: Extensions,
) -> Result<Json<RepositoryAccess>, ErrorResponse> {
    params.none()?;
    let client = extensions.get::<ConnectInfo<ClientAddress>>();
    let is_local = client.is_some_and(|client| client.0.0.ip().to_canonical().is_loopback());
    if !is_local && extensions.get::<Encrypted>().is_none() {
        let detail = "the key and the credentials leave a machine only with TLS: run the command \
                      on the machine of the control API, or give the location and the key file";
        return Err(ErrorResponse::new(ProblemType::Forbidden, detail));
    }
    repositories::access(&api, &name).map(Json)
}

/// List repositories
///
/// A project sees only their names and IDs.
#[utoipa::path(
    get, path = "/repositories", tag = "backups", operation_id = "listRepositories",
    responses((status = 200, description = "All repositories.", body = Page<Repository>))
)]
pub(super) async fn list(
    api: Scope,
    params: Params,
) -> Result<Json<Page<Repository>>, ErrorResponse> {
    params.none()?;
    Ok(Json(Page { items: repositories::list(&api), next: None, missing_shards: Vec::new() }))
}

/// Remove a repository
///
/// The cluster forgets the key and the credentials. The backups stay. No job or restore may be
/// using the repository.
#[utoipa::path(
    delete, path = "/repositories/{name}", tag = "backups", operation_id = "removeRepository",
    params(("name" = String, Path, description = "The repository's name.")),
    responses((status = 204, description = "The repository is removed."))
)]
pub(super) async fn remove(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<StatusCode, ErrorResponse> {
    params.none()?;
    repositories::remove(&api, &name).await.map(|()| StatusCode::NO_CONTENT)
}

/// List the volumes in a repository
///
/// Sorted by the name that each had at its last backup. Includes deleted volumes.
#[utoipa::path(
    get, path = "/repositories/{name}/volumes", tag = "backups",
    operation_id = "listBackedUpVolumes",
    params(
        ("name" = String, Path, description = "The repository's name."),
        ("label" = Option<Vec<String>>, Query, description =
            "Only volumes whose last backup has this label, as `name=value`. Can be repeated."),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 1000, description = "The page size."),
        ("cursor" = Option<String>, Query, description = "`next` of the previous page."),
    ),
    responses((status = 200, description = "A page of volumes.", body = Page<BackedUpVolume>))
)]
pub(super) async fn volumes(
    api: Context,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<Json<Page<BackedUpVolume>>, ErrorResponse> {
    params.only(&["limit", "cursor"], &["label"])?;
    let contradiction = || ErrorResponse::malformed("label", "gives one label two values");
    let labels = labels_of(&params)?.ok_or_else(contradiction)?.into_iter().collect();
    let (wanted, limit) = (Wanted::Volumes { after: params.cursor()?, labels }, params.limit()?);
    let found = search::find(&api, &name, wanted, limit as usize).await?;
    let view =
        |it: Summary| BackedUpVolume { volume: it.volume, last_backup: it.taken, size: it.size };
    Ok(Json(page(found, |last| cursor(&last.volume), view)))
}

/// List the backups of a volume
///
/// Newest first. A project sees those that were made while the volume had one of its names.
#[utoipa::path(
    get, path = "/repositories/{name}/backups", tag = "backups", operation_id = "listBackups",
    params(
        ("name" = String, Path, description = "The repository's name."),
        ("volume" = String, Query, description = "The volume's name."),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 1000, description = "The page size."),
        ("cursor" = Option<String>, Query, description = "`next` of the previous page."),
    ),
    responses((status = 200, description = "A page of backups.", body = Page<Backup>))
)]
pub(super) async fn backups(
    api: Context,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<Json<Page<Backup>>, ErrorResponse> {
    params.only(&["volume", "limit", "cursor"], &[])?;
    let missing = || ErrorResponse::malformed("volume", "is required");
    let volume = params.one("volume").ok_or_else(missing)?.to_owned();
    let (wanted, limit) = (Wanted::Backups { volume, before: params.cursor()? }, params.limit()?);
    let found = search::find(&api, &name, wanted, limit as usize).await?;
    let view = |it: Summary| Backup {
        id: it.id.to_string(),
        volume: it.volume,
        taken: it.taken,
        group: it.group,
        size: it.size,
    };
    Ok(Json(page(found, |last| cursor(&(last.taken, last.id)), view)))
}

/// Back up volumes now
///
/// A control API does the work, and another continues if that one is lost. The backups belong to no
/// job. Not for the token of a project.
#[utoipa::path(
    post, path = "/repositories/{name}/backups", tag = "backups", operation_id = "startBackup",
    params(("name" = String, Path, description = "The repository's name.")),
    request_body = StartBackup,
    responses((
        status = 202, description = "The backup is recorded.", body = Operation,
        headers(("Location" = String, description = "The URL of the operation."))
    ))
)]
pub(super) async fn back_up(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
    Body(mut fields): Body,
) -> Result<Response, ErrorResponse> {
    refuse_project(&api)?;
    params.none()?;
    let request = StartBackup {
        volumes: fields.collection("volumes", "a list of names"),
        labels: fields.labels(),
        together: fields.flag("together"),
        full: fields.flag("full"),
        verify: fields.flag("verify"),
        keep: fields.text("keep", 0..=200),
        time_zone: fields.text("time_zone", 0..=200),
        keep_deleted_seconds: fields.typed("keep_deleted_seconds", "a whole number of seconds"),
        limit_rate: fields.typed("limit_rate", "a whole number of bytes"),
    };
    fields.finish()?;
    requested::start(&api, &name, request).await.map(accepted)
}

/// Restore a volume
///
/// A control API does the work, and another continues if that one is lost. The volume admits no
/// client until the end. While the restore is open, the same request returns its operation.
#[utoipa::path(
    post, path = "/repositories/{name}/restores", tag = "backups", operation_id = "restoreVolume",
    params(("name" = String, Path, description = "The repository's name.")),
    request_body = RestoreVolume,
    responses((
        status = 202, description = "The restore is recorded.", body = Operation,
        headers(("Location" = String, description = "The URL of the operation."))
    ))
)]
pub(super) async fn restore(
    api: Context,
    Segments(name): Segments<String>,
    params: Params,
    Body(mut fields): Body,
) -> Result<Response, ErrorResponse> {
    params.none()?;
    let volume = fields.text("volume", 1..=VOLUME_NAME_BYTES_MAX);
    let request = RestoreVolume {
        volume: fields.required("volume", volume),
        at: fields.text("at", 0..=usize::MAX),
        backup: fields.text("backup", 0..=usize::MAX),
        new_name: fields.text("new_name", 1..=VOLUME_NAME_BYTES_MAX),
        overwrite: fields.flag("overwrite"),
    };
    fields.finish()?;
    restores::start(&api, &name, &request).await.map(accepted)
}

fn accepted(operation: Operation) -> Response {
    let location = format!("{PREFIX}/operations/{}", operation.id);
    with_location(StatusCode::ACCEPTED, location, operation)
}

fn page<T>(found: Found, cursor: fn(&Summary) -> String, view: fn(Summary) -> T) -> Page<T> {
    let next = found.backups.last().filter(|_| found.has_more).map(cursor);
    Page { items: found.backups.into_iter().map(view).collect(), next, missing_shards: Vec::new() }
}
