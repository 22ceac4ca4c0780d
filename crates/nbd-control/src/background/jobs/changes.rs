//! The changes that callers make. They only write the record, which the runner follows.

use jiff::Timestamp;
use nbd_api::Operation;
use nbd_api::job::{Job, JobSettings};
use nbd_model::EventKind;
use nbd_model::limits::SNAPSHOT_VOLUMES_MAX;
use nbd_rpc::v1::Event;

use super::record::{Jobs, RunState, check};
use super::{views, volumes};
use crate::background::repositories;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;

pub(crate) async fn add(
    api: &Scope,
    settings: &JobSettings,
    may_replace: bool,
) -> Result<Job, ErrorResponse> {
    store(api, settings, |_| Ok(may_replace)).await
}

/// Changes some settings of a job.
pub(crate) async fn update(
    api: &Scope,
    name: &str,
    change: impl FnOnce(JobSettings) -> Result<JobSettings, ErrorResponse>,
) -> Result<Job, ErrorResponse> {
    // This changes nothing, but reads the current record.
    let read = api.change_stored(|jobs: &mut Jobs| Ok(jobs.get_mut(name)?.settings.clone()));
    let present = read.await?;
    let new = change(present.clone())?;
    let is_unchanged = |jobs: &mut Jobs| {
        if [&present, &new].contains(&&jobs.get_mut(name)?.settings) {
            return Ok(true);
        }
        Err(ErrorResponse::conflict("somebody else has just changed the job: try again"))
    };
    store(api, &new, is_unchanged).await
}

/// `may_replace` sees the record in the same step as the change.
async fn store(
    api: &Scope,
    settings: &JobSettings,
    may_replace: impl Fn(&mut Jobs) -> Result<bool, ErrorResponse> + Send + Sync,
) -> Result<Job, ErrorResponse> {
    check(settings)?;
    let JobSettings { name, repository, labels, .. } = settings;
    let count = volumes::count(api, labels).await;
    if settings.together && count > Some(SNAPSHOT_VOLUMES_MAX as u64) {
        let detail = format!("a group has at most {SNAPSHOT_VOLUMES_MAX} volumes: select fewer");
        return Err(ErrorResponse::invalid("/labels", detail));
    }
    let added = api.change_stored(|jobs: &mut Jobs| {
        if !repositories::exists(api, repository) {
            let detail =
                format!("the cluster has no repository {repository}: see `nbdctl repo add`");
            return Err(ErrorResponse::not_found(detail));
        }
        let may_replace = may_replace(jobs)?;
        let before = jobs.add(settings, may_replace, Timestamp::now())?;
        let job = jobs.get_mut(name)?;
        job.matches_nothing = count == Some(0) && !labels.is_empty();
        Ok((before, job.clone()))
    });
    let (before, job) = added.await?;
    let what = format!("the job {name} for the repository {repository}");
    match before {
        None => api.record(Event::of(EventKind::JobAdded, format!("added {what}"))),
        Some(before) if before == *settings => {}
        Some(_) => api.record(Event::of(EventKind::JobChanged, format!("changed {what}"))),
    }
    Ok(views::view(api, job, count))
}

pub(crate) async fn remove(api: &Scope, name: &str) -> Result<(), ErrorResponse> {
    api.change_stored(|stored: &mut Jobs| {
        stored.get_mut(name)?;
        stored.jobs.retain(|job| job.name() != name);
        Ok(())
    })
    .await?;
    api.record(Event::of(EventKind::JobRemoved, format!("removed the job {name}")));
    Ok(())
}

/// Asks for a run. Requests share a run that has not started yet.
pub(crate) async fn request(api: &Scope, name: &str) -> Result<Operation, ErrorResponse> {
    let requested = api.change_stored(|jobs: &mut Jobs| {
        let job = jobs.get_mut(name)?;
        Ok((job.request(), job.clone()))
    });
    let (number, job) = requested.await?;
    api.record(Event::of(EventKind::JobRequested, format!("asked for a run of the job {name}")));
    Ok(views::operation(api, &job, number, RunState::Requested))
}

/// Cancels the run with this operation ID. The next run continues its unfinished backups.
pub(crate) async fn cancel(api: &Scope, id: &str) -> Result<(), ErrorResponse> {
    let run = views::parse_id(id).filter(|_| api.caller.project.is_none());
    let (name, number) = run.ok_or_else(|| ErrorResponse::not_found("no operation has this id"))?;
    if api.change_stored(|jobs: &mut Jobs| Ok(jobs.get_mut(name)?.cancel(number))).await? {
        return Ok(());
    }
    Err(ErrorResponse::conflict("the operation cannot be cancelled: the run has ended"))
}
