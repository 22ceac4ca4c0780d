//! The changes of backups, notifications and quotas.

pub(crate) mod fields;

use nbd_api::command::Command;

use self::fields::Field;
use crate::action::or;
use crate::format::Text as _;
use crate::{FormValues, link};

pub(crate) const RESTORE: &str = "/console/backups/restore";
pub(crate) const ADD_JOB: &str = "/console/backups/jobs/add";
pub(crate) const RUN_JOB: &str = "/console/backups/jobs/run";
pub(crate) const REMOVE_JOB: &str = "/console/backups/jobs/remove";
pub(crate) const ADD_REPOSITORY: &str = "/console/backups/repositories/add";
pub(crate) const REMOVE_REPOSITORY: &str = "/console/backups/repositories/remove";
pub(crate) const ADD_RECEIVER: &str = "/console/notifications/add";
pub(crate) const TEST_RECEIVER: &str = "/console/notifications/test";
pub(crate) const REMOVE_RECEIVER: &str = "/console/notifications/remove";
pub(crate) const PAUSE: &str = "/console/notifications/pause";
pub(crate) const SET_QUOTA: &str = "/console/projects/quota";

/// A change of backups, notifications or quotas.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are the parameters of the control API")]
pub enum Upkeep {
    Restore { repository: String, volume: String, id: String },
    AddJob,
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
    pub(crate) fn parse(path: &str, get: impl Fn(&'static str) -> Option<String>) -> Option<Self> {
        Some(match path {
            RESTORE => Self::Restore {
                repository: get("repository")?,
                volume: get("volume")?,
                id: get("id")?,
            },
            ADD_JOB => Self::AddJob,
            RUN_JOB => Self::RunJob { name: get("name")? },
            REMOVE_JOB => Self::RemoveJob { name: get("name")? },
            ADD_REPOSITORY => Self::AddRepository,
            REMOVE_REPOSITORY => Self::RemoveRepository { name: get("name")? },
            ADD_RECEIVER => Self::AddReceiver,
            TEST_RECEIVER => Self::TestReceiver { name: get("name")? },
            REMOVE_RECEIVER => Self::RemoveReceiver { name: get("name")? },
            PAUSE => Self::Pause,
            SET_QUOTA => Self::SetQuota,
            _ => return None,
        })
    }

    pub(crate) fn link(&self) -> String {
        match self {
            Self::Restore { repository, volume, id } => restore_link(repository, volume, id),
            Self::AddJob => ADD_JOB.to_owned(),
            Self::RunJob { name } => named(RUN_JOB, name),
            Self::RemoveJob { name } => named(REMOVE_JOB, name),
            Self::AddRepository => ADD_REPOSITORY.to_owned(),
            Self::RemoveRepository { name } => named(REMOVE_REPOSITORY, name),
            Self::AddReceiver => ADD_RECEIVER.to_owned(),
            Self::TestReceiver { name } => named(TEST_RECEIVER, name),
            Self::RemoveReceiver { name } => named(REMOVE_RECEIVER, name),
            Self::Pause => PAUSE.to_owned(),
            Self::SetQuota => SET_QUOTA.to_owned(),
        }
    }

    /// The page of the result, and its notice. The server adds the id of an operation.
    pub(crate) fn result(&self, values: &FormValues) -> (String, &'static str) {
        let back = self.back_link();
        match self {
            Self::Restore { volume, .. } => {
                let restored = or(values.upkeep.get("new_name"), volume);
                (link::with(link::OPERATION, &[("volume", restored)]), "started")
            }
            Self::RunJob { .. } => (link::OPERATION.to_owned(), "started"),
            Self::AddJob => (back, "job-added"),
            Self::RemoveJob { .. } => (back, "job-removed"),
            Self::AddRepository => (back, "repository-added"),
            Self::RemoveRepository { .. } => (back, "repository-removed"),
            Self::AddReceiver => (back, "receiver-added"),
            Self::TestReceiver { .. } => (back, "receiver-tested"),
            Self::RemoveReceiver { .. } => (back, "receiver-removed"),
            Self::Pause => (back, "pause-set"),
            Self::SetQuota => (back, "quota-set"),
        }
    }

    pub(crate) fn notice(done: &str) -> Option<&'static str> {
        Some(match done {
            "started" => "The cluster has accepted the work. You need not keep this page open.",
            "job-added" => "The job was saved.",
            "job-removed" => "The job was removed. Its backups stay.",
            "repository-added" => {
                "The repository was saved. Keep its key file outside of this cluster."
            }
            "repository-removed" => "The cluster no longer uses the repository. Its backups stay.",
            "receiver-added" => "The receiver was added. Test it now.",
            "receiver-tested" => "The receiver has accepted the test message.",
            "receiver-removed" => "The receiver was removed.",
            "pause-set" => "The pause was changed.",
            "quota-set" => "The project has its new quota.",
            _ => return None,
        })
    }

    pub(crate) fn back_link(&self) -> String {
        match self {
            Self::Restore { volume, .. } => link::backups_of(volume),
            Self::AddJob
            | Self::RunJob { .. }
            | Self::RemoveJob { .. }
            | Self::AddRepository
            | Self::RemoveRepository { .. } => link::BACKUPS.to_owned(),
            Self::AddReceiver
            | Self::TestReceiver { .. }
            | Self::RemoveReceiver { .. }
            | Self::Pause => link::NOTIFICATIONS.to_owned(),
            Self::SetQuota => link::PROJECTS.to_owned(),
        }
    }

    pub(crate) const fn verb(&self) -> &'static str {
        match self {
            Self::Restore { .. } => "Restore",
            Self::AddJob => "Add job",
            Self::RunJob { .. } => "Run job",
            Self::RemoveJob { .. } => "Remove job",
            Self::AddRepository => "Add repository",
            Self::RemoveRepository { .. } => "Remove repository",
            Self::AddReceiver => "Add receiver",
            Self::TestReceiver { .. } => "Test receiver",
            Self::RemoveReceiver { .. } => "Remove receiver",
            Self::Pause => "Set pause",
            Self::SetQuota => "Set quota",
        }
    }

    pub(crate) fn title(&self) -> String {
        match self {
            Self::Restore { volume: name, .. }
            | Self::RunJob { name }
            | Self::RemoveJob { name }
            | Self::RemoveRepository { name }
            | Self::TestReceiver { name }
            | Self::RemoveReceiver { name } => format!("{} {}", self.verb(), name.short()),
            Self::Pause => "Pause notifications".to_owned(),
            Self::AddJob | Self::AddRepository | Self::AddReceiver | Self::SetQuota => {
                self.verb().to_owned()
            }
        }
    }

    pub(crate) const fn fields(&self) -> &'static [Field] {
        match self {
            Self::Restore { .. } => fields::RESTORE,
            Self::AddJob => fields::JOB,
            Self::AddRepository => fields::REPOSITORY,
            Self::AddReceiver => fields::RECEIVER,
            Self::Pause => fields::PAUSE,
            Self::SetQuota => fields::QUOTA,
            Self::RunJob { .. }
            | Self::RemoveJob { .. }
            | Self::RemoveRepository { .. }
            | Self::TestReceiver { .. }
            | Self::RemoveReceiver { .. } => &[],
        }
    }

    pub(crate) fn command(&self, values: &FormValues) -> Command {
        let get = |field: &str| values.upkeep.get(field);
        let new = or(&values.name, "NAME");
        match self {
            Self::Restore { repository, volume, id } => Command::new("volume restore", &[volume])
                .option("--repo", repository)
                .option("--at", id)
                .option("--as", or(get("new_name"), "NAME")),
            Self::AddJob => {
                let command = Command::new("job add", &[new])
                    .option("--repo", or(get("repository"), "REPOSITORY"))
                    .option("--at", get("at"))
                    .option("--time-zone", get("time_zone"))
                    .option("--every", get("every_seconds"))
                    .option("--keep", get("keep"))
                    .option("--keep-deleted", &values.keep_deleted)
                    .option("--limit-rate", get("limit_rate"))
                    .flag("--together", values.upkeep.has("together", "true"))
                    .flag("--replace", values.replace);
                values.label_lines().fold(command, |it, line| it.option("--label", line))
            }
            Self::RunJob { name } => Command::new("job run", &[name]),
            Self::RemoveJob { name } => Command::new("job rm", &[name]),
            Self::AddRepository => {
                Command::new("repo add", &[new, or(get("location"), "LOCATION")])
                    .option("--key-file", "FILE")
                    .flag("--replace", values.replace)
            }
            Self::RemoveRepository { name } => Command::new("repo remove", &[name]),
            Self::AddReceiver => {
                let command = Command::new("notify add", &[new, "URL"])
                    .option("--format", get("format"))
                    .option("--from", get("from"))
                    .option("--heartbeat", get("heartbeat_seconds"));
                values.upkeep.recipients().fold(command, |it, to| it.option("--to", to))
            }
            Self::TestReceiver { name } => Command::new("notify test", &[name]),
            Self::RemoveReceiver { name } => Command::new("notify rm", &[name]),
            Self::Pause => Command::new("notify pause", &[or(get("seconds"), "TIME")]),
            Self::SetQuota => Command::new("project set", &[new])
                .option("--quota", get("quota"))
                .option("--max-volumes", get("max_volumes")),
        }
    }
}

/// The form at `path` for a job, repository, receiver or project.
pub(crate) fn named(path: &str, name: &str) -> String {
    link::with(path, &[("name", name)])
}

pub(crate) fn restore_link(repository: &str, volume: &str, id: &str) -> String {
    link::with(RESTORE, &[("repository", repository), ("volume", volume), ("id", id)])
}
