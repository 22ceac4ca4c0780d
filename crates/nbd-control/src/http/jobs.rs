//! The handlers for `/jobs`.

use axum::Json;
use axum::http::StatusCode;
use nbd_api::job::{Job, JobSettings};
use nbd_api::{Operation, Page};

use super::input::{Body, Params, Segments};
use crate::background::jobs;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;

/// Add a backup job
///
/// Its first run is at the given time, or after one period. Safe to repeat.
#[utoipa::path(
    post, path = "/jobs", tag = "jobs", operation_id = "addJob",
    params(("replace" = Option<bool>, Query, description =
        "Change the job if it has other settings.")),
    request_body = JobSettings,
    responses((status = 201, description = "The job.", body = Job))
)]
pub(super) async fn add(
    api: Scope,
    params: Params,
    Body(mut fields): Body,
) -> Result<(StatusCode, Json<Job>), ErrorResponse> {
    params.only(&["replace"], &[])?;
    let [name, repository, at, time_zone, keep] =
        ["name", "repository", "at", "time_zone", "keep"].map(|field| fields.text(field, 0..=200));
    let settings = JobSettings {
        name: fields.required("name", name),
        repository: fields.required("repository", repository),
        at,
        time_zone,
        every_seconds: fields.typed("every_seconds", "a whole number of seconds"),
        keep,
        keep_deleted_seconds: fields.typed("keep_deleted_seconds", "a whole number of seconds"),
        labels: fields.labels(),
        limit_rate: fields.typed("limit_rate", "a whole number of bytes"),
        together: fields.typed("together", "true or false").unwrap_or(false),
    };
    fields.finish()?;
    Ok((StatusCode::CREATED, Json(jobs::add(&api, &settings, params.flag("replace")?).await?)))
}

/// List backup jobs
///
/// Lists each job with its last result, its next run and the number of its volumes.
#[utoipa::path(
    get, path = "/jobs", tag = "jobs", operation_id = "listJobs",
    responses((status = 200, description = "All jobs.", body = Page<Job>))
)]
pub(super) async fn list(api: Scope, params: Params) -> Result<Json<Page<Job>>, ErrorResponse> {
    params.none()?;
    Ok(Json(Page { items: jobs::list(&api).await, next: None, missing_shards: Vec::new() }))
}

/// Remove a backup job
///
/// A run in progress stops. All backups stay.
#[utoipa::path(
    delete, path = "/jobs/{name}", tag = "jobs", operation_id = "removeJob",
    params(("name" = String, Path, description = "The job's name.")),
    responses((status = 204, description = "The job is removed."))
)]
pub(super) async fn remove(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<StatusCode, ErrorResponse> {
    params.none()?;
    jobs::remove(&api, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Run a backup job
///
/// The backups have all data that was written before this request. So a run in progress ends first.
#[utoipa::path(
    post, path = "/jobs/{name}/run", tag = "jobs", operation_id = "runJob",
    params(("name" = String, Path, description = "The job's name.")),
    responses((status = 202, description = "The operation of the run.", body = Operation))
)]
pub(super) async fn run(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<(StatusCode, Json<Operation>), ErrorResponse> {
    params.none()?;
    Ok((StatusCode::ACCEPTED, Json(jobs::request(&api, &name).await?)))
}
