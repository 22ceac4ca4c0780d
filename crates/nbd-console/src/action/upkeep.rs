//! The changes of backups, notifications and quotas.

pub(crate) mod fields;

use nbd_api::command::Command;

use super::description::{Description, Notice, labelled, or};
use crate::format::Text as _;
use crate::{FormValues, link};

pub(crate) const RESTORE: &str = "/console/backups/restore";
pub(crate) const OVERWRITE: &str = "/console/backups/overwrite";
pub(super) const BACK_UP: &str = "/console/backups/now";
pub(crate) const EDIT_JOB: &str = "/console/backups/jobs/edit";
pub(crate) const ADD_JOB: &str = "/console/backups/jobs/add";
pub(super) const RUN_JOB: &str = "/console/backups/jobs/run";
pub(super) const REMOVE_JOB: &str = "/console/backups/jobs/remove";
pub(crate) const ADD_REPOSITORY: &str = "/console/backups/repositories/add";
pub(super) const REMOVE_REPOSITORY: &str = "/console/backups/repositories/remove";
pub(crate) const ADD_RECEIVER: &str = "/console/notifications/add";
pub(super) const TEST_RECEIVER: &str = "/console/notifications/test";
pub(super) const REMOVE_RECEIVER: &str = "/console/notifications/remove";
pub(crate) const PAUSE: &str = "/console/notifications/pause";
pub(crate) const SET_QUOTA: &str = "/console/projects/quota";

/// The server adds the id of the operation to the result page.
const STARTED: Notice =
    ("started", "The cluster has accepted the work. You need not keep this page open.");

/// A change of backups, notifications or quotas.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are the parameters of the control API")]
pub enum Upkeep {
    Restore { repository: String, volume: String, id: String },
    Overwrite { repository: String, volume: String, id: String },
    BackUp { volume: String },
    AddJob,
    EditJob { name: String },
    RunJob { name: String },
    RemoveJob { name: String },
    AddRepository,
    RemoveRepository { name: String },
    AddReceiver,
    TestReceiver { name: String },
    RemoveReceiver { name: String },
    Pause,
    SetQuota,
}

impl Upkeep {
    pub(super) fn describe(&self) -> Description<'_> {
        match self {
            Self::Restore { repository, volume, id } => restore(repository, volume, id),
            Self::Overwrite { repository, volume, id } => overwrite(repository, volume, id),
            Self::BackUp { volume } => back_up(volume),
            Self::AddJob => add_job(),
            Self::EditJob { name } => edit_job(name),
            Self::RunJob { name } => run_job(name),
            Self::RemoveJob { name } => remove_job(name),
            Self::AddRepository => add_repository(),
            Self::RemoveRepository { name } => remove_repository(name),
            Self::AddReceiver => add_receiver(),
            Self::TestReceiver { name } => test_receiver(name),
            Self::RemoveReceiver { name } => remove_receiver(name),
            Self::Pause => pause(),
            Self::SetQuota => set_quota(),
        }
    }
}

/// The form at `path` for a job, repository, receiver or project.
pub(crate) fn named(path: &str, name: &str) -> String {
    link::with(path, &[("name", name)])
}

pub(crate) fn restore<'a>(repository: &'a str, volume: &'a str, id: &'a str) -> Description<'a> {
    let form = link::with(RESTORE, &[("repository", repository), ("volume", volume), ("id", id)]);
    Description::new("Restore", form, link::backups_of(volume), STARTED)
        .object(volume.short())
        .fields(fields::RESTORE)
        .result(|values| {
            link::with(link::OPERATION, &[("volume", or(values.upkeep.get("new_name"), volume))])
        })
        .command(|values| {
            Command::new("volume restore", &[volume])
                .option("--repo", repository)
                .option("--at", id)
                .option("--as", or(values.upkeep.get("new_name"), "NAME"))
        })
}

pub(crate) fn overwrite<'a>(repository: &'a str, volume: &'a str, id: &'a str) -> Description<'a> {
    let form = link::with(OVERWRITE, &[("repository", repository), ("volume", volume), ("id", id)]);
    Description::new("Replace volume", form, link::backups_of(volume), STARTED)
        .object(volume.short())
        .destructive()
        .result(|_| link::with(link::OPERATION, &[("volume", volume)]))
        .command(|_| {
            Command::new("volume restore", &[volume])
                .option("--repo", repository)
                .option("--at", id)
                .flag("--overwrite", true)
        })
}

pub(crate) fn back_up(volume: &str) -> Description<'_> {
    let form = link::with(BACK_UP, &[("volume", volume)]);
    Description::new("Back up", form, link::backups_of(volume), STARTED)
        .object(volume.short())
        .fields(fields::BACKUP)
        .result(|_| link::OPERATION.to_owned())
        .command(|values| {
            Command::new("backup", &[or(values.upkeep.get("repository"), "REPOSITORY"), volume])
        })
}

fn add_job() -> Description<'static> {
    Description::new("Add job", ADD_JOB, link::BACKUPS, ("job-added", "The job was saved."))
        .fields(fields::JOB)
        .command(|values| job_command(or(&values.name, "NAME"), values, values.replace))
}

/// The form has all settings, so it does what `--replace` does.
fn edit_job(name: &str) -> Description<'_> {
    let notice = ("job-changed", "The job has its new settings.");
    Description::new("Change job", named(EDIT_JOB, name), link::BACKUPS, notice)
        .object(name.short())
        .fields(fields::JOB_SETTINGS)
        .command(|values| job_command(name, values, true))
}

fn job_command(name: &str, values: &FormValues, replace: bool) -> Command {
    let get = |field| values.upkeep.get(field);
    let command = Command::new("job add", &[name])
        .option("--repo", or(get("repository"), "REPOSITORY"))
        .option("--at", get("at"))
        .option("--time-zone", get("time_zone"))
        .option("--every", get("every_seconds"))
        .option("--keep", get("keep"))
        .option("--keep-deleted", &values.keep_deleted)
        .option("--limit-rate", get("limit_rate"))
        .flag("--together", values.together)
        .flag("--replace", replace);
    labelled(command, values.label_lines())
}

pub(crate) fn run_job(name: &str) -> Description<'_> {
    Description::new("Run job", named(RUN_JOB, name), link::BACKUPS, STARTED)
        .object(name.short())
        .result(|_| link::OPERATION.to_owned())
        .command(|_| Command::new("job run", &[name]))
}

pub(crate) fn remove_job(name: &str) -> Description<'_> {
    let notice = ("job-removed", "The job was removed. Its backups stay.");
    Description::new("Remove job", named(REMOVE_JOB, name), link::BACKUPS, notice)
        .object(name.short())
        .destructive()
        .command(|_| Command::new("job rm", &[name]))
}

fn add_repository() -> Description<'static> {
    const SAVED: &str = "The repository was saved. Keep its key file outside of this cluster.";
    Description::new("Add repository", ADD_REPOSITORY, link::BACKUPS, ("repository-added", SAVED))
        .fields(fields::REPOSITORY)
        .command(|values| {
            let location = or(values.upkeep.get("location"), "LOCATION");
            Command::new("repo add", &[or(&values.name, "NAME"), location])
                .option("--key-file", "FILE")
                .flag("--replace", values.replace)
        })
}

pub(crate) fn remove_repository(name: &str) -> Description<'_> {
    let notice =
        ("repository-removed", "The cluster no longer uses the repository. Its backups stay.");
    Description::new("Remove repository", named(REMOVE_REPOSITORY, name), link::BACKUPS, notice)
        .object(name.short())
        .destructive()
        .command(|_| Command::new("repo remove", &[name]))
}

fn add_receiver() -> Description<'static> {
    let notice = ("receiver-added", "The receiver was added. Test it now.");
    Description::new("Add receiver", ADD_RECEIVER, link::NOTIFICATIONS, notice)
        .fields(fields::RECEIVER)
        .command(|values| {
            let command = Command::new("notify add", &[or(&values.name, "NAME"), "URL"])
                .option("--format", values.upkeep.get("format"))
                .option("--from", values.upkeep.get("from"))
                .option("--heartbeat", values.upkeep.get("heartbeat_seconds"));
            values.upkeep.recipients().fold(command, |it, to| it.option("--to", to))
        })
}

pub(crate) fn test_receiver(name: &str) -> Description<'_> {
    let notice = ("receiver-tested", "The receiver has accepted the test message.");
    Description::new("Test receiver", named(TEST_RECEIVER, name), link::NOTIFICATIONS, notice)
        .object(name.short())
        .command(|_| Command::new("notify test", &[name]))
}

pub(crate) fn remove_receiver(name: &str) -> Description<'_> {
    let notice = ("receiver-removed", "The receiver was removed.");
    Description::new("Remove receiver", named(REMOVE_RECEIVER, name), link::NOTIFICATIONS, notice)
        .object(name.short())
        .destructive()
        .command(|_| Command::new("notify rm", &[name]))
}

fn pause() -> Description<'static> {
    let notice = ("pause-set", "The pause was changed.");
    Description::new("Set pause", PAUSE, link::NOTIFICATIONS, notice)
        .title("Pause notifications")
        .fields(fields::PAUSE)
        .command(|values| Command::new("notify pause", &[or(values.upkeep.get("seconds"), "TIME")]))
}

fn set_quota() -> Description<'static> {
    let notice = ("quota-set", "The project has its new quota.");
    Description::new("Set quota", SET_QUOTA, link::PROJECTS, notice).fields(fields::QUOTA).command(
        |values| {
            Command::new("project set", &[or(&values.name, "NAME")])
                .option("--quota", values.upkeep.get("quota"))
                .option("--max-volumes", values.upkeep.get("max_volumes"))
        },
    )
}
