//! The backup jobs that the cluster runs by itself. docs/internals/JOBS.md explains the design.
//!
//! - `record`: what shard 0 stores; `coverage`: its part that says which volumes are behind.
//! - `schedule`: when a run is due.
//! - `runner`: holds the lease of a job, and starts and ends its runs.
//! - `pass`: tries each volume once; `volumes` lists them; `tally` counts the results.
//! - `permits`: limits the backups of a process; `left`: the volumes that have left a job.
//! - `changes`: what callers ask for; `views` and `health`: what they see.

mod changes;
mod coverage;
mod health;
mod left;
mod pass;
mod permits;
mod record;
mod runner;
mod schedule;
mod tally;
#[cfg(test)]
mod tests;
mod views;
mod volumes;

pub(crate) use self::changes::{add, cancel, remove, request, update};
pub(crate) use self::health::{warnings, watched};
pub(crate) use self::pass::is_locked;
pub(crate) use self::permits::{State, permit};
use self::record::Jobs;
pub(crate) use self::runner::run;
pub(crate) use self::views::{get, list, operations};
use crate::service::state::Api;

pub(super) fn settings(api: &Api) -> Vec<nbd_api::job::JobSettings> {
    api.stored::<Jobs>().jobs.iter().map(|job| job.settings.clone()).collect()
}

/// The names of the jobs that use a repository.
pub(crate) fn using(api: &Api, repository: &str) -> Vec<String> {
    api.stored::<Jobs>().using(repository).map(|job| job.name().to_owned()).collect()
}

/// Changes when a job of this repository gets a new result.
pub(crate) fn results_digest(api: &Api, repository: &str) -> u64 {
    let jobs = api.stored::<Jobs>();
    let results = Vec::from_iter(jobs.using(repository).map(|job| &job.last));
    xxhash_rust::xxh3::xxh3_64(&serde_json::to_vec(&results).unwrap_or_default())
}

/// The name of a job's lease, of its notes, and of the holder of its locks.
fn topic(job: &str) -> String {
    format!("job {job}")
}
