//! The handlers for `/jobs`.

use axum::Json;
use axum::http::StatusCode;
use nbd_api::job::{Job, JobSettings, UpdateJob};
use nbd_api::{Operation, Page};
use serde_json::json;

use super::input::{Body, Fields, Params, Segments};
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
    Body(fields): Body,
) -> Result<(StatusCode, Json<Job>), ErrorResponse> {
    params.only(&["replace"], &[])?;
    let job = jobs::add(&api, &settings(fields)?, params.flag("replace")?).await?;
    Ok((StatusCode::CREATED, Json(job)))
}

fn settings(mut fields: Fields) -> Result<JobSettings, ErrorResponse> {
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
    fields.finish().map(|()| settings)
}

/// Show a backup job
///
/// Returns all its settings, its last result and its next run.
#[utoipa::path(
    get, path = "/jobs/{name}", tag = "jobs", operation_id = "getJob",
    params(("name" = String, Path, description = "The job's name.")),
    responses((status = 200, description = "The job.", body = Job))
)]
pub(super) async fn get(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<Json<Job>, ErrorResponse> {
    params.none()?;
    jobs::get(&api, &name).await.map(Json)
}

/// Change a backup job
///
/// An absent field keeps its value, and null removes it. `labels` replaces all labels. A new `at`
/// removes `every_seconds`, and a new `every_seconds` removes `at` and `time_zone`.
#[utoipa::path(
    patch, path = "/jobs/{name}", tag = "jobs", operation_id = "updateJob",
    params(("name" = String, Path, description = "The job's name.")),
    request_body(content = UpdateJob, description = "The settings to change."),
    responses((status = 200, description = "The job.", body = Job))
)]
pub(super) async fn update(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
    Body(fields): Body,
) -> Result<Json<Job>, ErrorResponse> {
    params.none()?;
    let changes = fields.into_object();
    if changes.contains_key("name") {
        return Err(ErrorResponse::invalid("/name", "cannot change: add another job"));
    }
    let sets = |field| changes.get(field).is_some_and(|value| !value.is_null());
    let change = |mut present: JobSettings| {
        if sets("at") {
            present.every_seconds = None;
        } else if sets("every_seconds") {
            (present.at, present.time_zone) = (None, None);
        }
        let mut object = json!(present).as_object().cloned().unwrap_or_default();
        object.extend(changes.clone());
        object.retain(|field, value| field != "labels" || !value.is_null());
        settings(Fields::new(object))
    };
    jobs::update(&api, &name, change).await.map(Json)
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
