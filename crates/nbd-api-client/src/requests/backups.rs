//! Repositories, jobs and restores.

use nbd_api::Operation;
use nbd_api::job::{Job, JobSettings, UpdateJob};
use nbd_api::repository::{
    AddRepository, BackedUpVolume, Backup, Repository, RepositoryAccess, RestoreVolume, StartBackup,
};

use super::{Deleted, List};
use crate::{Request, Url};

fn repository(name: &str) -> Url {
    Url::new("/repositories").then(name)
}

/// May be repeated.
pub fn add_repository(body: &AddRepository) -> Request<Repository> {
    Request::post(Url::new("/repositories"), body).repeatable()
}

pub fn repositories() -> List<Repository> {
    Request::get(Url::new("/repositories"))
}

/// May be repeated.
pub fn repository_access(name: &str) -> Request<RepositoryAccess> {
    Request::post_empty(repository(name).then("access")).repeatable()
}

pub fn remove_repository(name: &str) -> Request<Deleted> {
    Request::delete(repository(name))
}

pub fn backed_up_volumes(name: &str) -> List<BackedUpVolume> {
    Request::get(repository(name).then("volumes"))
}

/// Newest first.
pub fn backups(name: &str, volume: &str) -> List<Backup> {
    Request::get(repository(name).then("backups").with("volume", volume))
}

/// May be repeated, which at worst makes a second backup.
pub fn start_backup(name: &str, body: &StartBackup) -> Request<Operation> {
    Request::post(repository(name).then("backups"), body).repeatable()
}

/// May be repeated.
pub fn restore_volume(name: &str, body: &RestoreVolume) -> Request<Operation> {
    Request::post(repository(name).then("restores"), body).repeatable()
}

/// May be repeated. With `replace`, it changes a job that has other settings.
pub fn add_job(body: &JobSettings, replace: bool) -> Request<Job> {
    Request::post(Url::new("/jobs"), body).with("replace", replace.then_some(true)).repeatable()
}

pub fn jobs() -> List<Job> {
    Request::get(Url::new("/jobs"))
}

pub fn job(name: &str) -> Request<Job> {
    Request::get(Url::new("/jobs").then(name))
}

pub fn update_job(name: &str, body: &UpdateJob) -> Request<Job> {
    Request::patch(Url::new("/jobs").then(name), body)
}

pub fn remove_job(name: &str) -> Request<Deleted> {
    Request::delete(Url::new("/jobs").then(name))
}

/// May be repeated.
pub fn run_job(name: &str) -> Request<Operation> {
    Request::post_empty(Url::new("/jobs").then(name).then("run")).repeatable()
}
