//! The pages about backups, notifications and quotas.

#![expect(missing_docs, reason = "most fields hold a resource of the control API, by its name")]

use askama::Template;
use nbd_api::job::{Job, exact_time};
use nbd_api::project::ProjectUse;
use nbd_api::receiver::Receivers;
use nbd_api::repository::{Backup, Repository};
use nbd_api::{CopyKind, Operation, OperationKind, OperationState, Page, Timestamp, Volume};

use crate::action::upkeep;
use crate::format::{HasStatus as _, Number as _, Text as _, Time as _, Words as _};
use crate::{Frame, action, link};

/// The jobs, the repositories, and one page of volumes with their last backups.
#[derive(Debug, Template)]
#[template(path = "backups.html", whitespace = "minimize")]
pub struct BackupsPage {
    pub frame: Frame,
    pub repositories: Vec<Repository>,
    pub jobs: Vec<Job>,
    /// The restores, and the runs of jobs.
    pub operations: Vec<Operation>,
    /// The last name of the previous page. Empty on the first page.
    pub after: String,
    pub list: LastBackups,
}

/// The volumes that the cluster or a repository has, by name.
#[derive(Debug, Default)]
pub struct LastBackups {
    pub rows: Vec<LastBackup>,
    /// `after` of the next page.
    pub next: Option<String>,
    /// Why repositories are missing. A volume may then have a backup that the list lacks.
    pub failures: Vec<String>,
    /// Whether shards are missing. A volume may then exist although the list lacks it.
    pub lacks_shards: bool,
}

/// A volume's name, and its newest backup in any repository.
#[derive(Debug)]
pub struct LastBackup {
    pub name: String,
    pub volume: Option<Volume>,
    /// The time of the content, and the name of the repository.
    pub newest: Option<(Timestamp, String)>,
}

impl LastBackup {
    /// The time that `nbdctl backup` has noted. It proves nothing, because users can set labels.
    fn labelled(&self) -> Option<Timestamp> {
        CopyKind::Backup.last(&self.volume.as_ref()?.labels)
    }

    /// Whether the backup belongs to an earlier volume of this name.
    fn is_of_earlier_volume(&self) -> bool {
        let created = self.volume.as_ref().and_then(|volume| volume.created.time());
        created
            .zip(self.newest.as_ref())
            .is_some_and(|(created, (taken, _))| taken.as_second() < created.as_second())
    }
}

impl BackupsPage {
    fn link(after: &str) -> String {
        link::with(link::BACKUPS, &[("after", after)])
    }

    /// `None` without a repository.
    fn add_job_link(&self) -> Option<String> {
        let first = self.repositories.first()?;
        Some(link::with(upkeep::ADD_JOB, &[("repository", &first.name)]))
    }

    /// The form starts with the present settings.
    fn edit_link(Job { settings, .. }: &Job) -> String {
        let labels = Vec::from_iter(settings.labels.iter().map(|(key, it)| format!("{key}={it}")));
        let values = [
            ("repository", Some(settings.repository.clone())),
            ("at", settings.at.clone()),
            ("time_zone", settings.time_zone.clone()),
            ("every_seconds", settings.every_seconds.map(exact_time)),
            ("keep", settings.keep.clone()),
            ("keep_deleted_seconds", settings.keep_deleted_seconds.map(exact_time)),
            ("labels", Some(labels.join("\n"))),
            ("together", settings.together.then(|| "true".to_owned())),
            ("limit_rate", settings.limit_rate.map(|rate| rate.to_string())),
        ];
        let values = values.each_ref().map(|(name, it)| (*name, it.as_deref().unwrap_or_default()));
        link::with(&upkeep::named(upkeep::EDIT_JOB, &settings.name), &values)
    }

    fn run_of(&self, job: &Job) -> Option<&Operation> {
        self.operations.iter().find(|it| Some(&it.id) == job.operation.as_ref())
    }

    fn restores(&self) -> Vec<&Operation> {
        self.operations.iter().filter(|it| it.kind == OperationKind::Restore).collect()
    }
}

/// One page of the backups of a volume, which may be deleted.
#[derive(Debug, Template)]
#[template(path = "volume_backups.html", whitespace = "minimize")]
pub struct VolumeBackupsPage {
    pub frame: Frame,
    pub name: String,
    /// Each with the name of its repository. Newest first.
    pub backups: Vec<(String, Backup)>,
    /// Why repositories are missing.
    pub failures: Vec<String>,
    pub is_first: bool,
    /// The cursor of the next page.
    pub next: Option<String>,
}

impl VolumeBackupsPage {
    fn link(&self, cursor: &str) -> String {
        link::with(&link::backups_of(&self.name), &[("cursor", cursor)])
    }

    /// Suggests the repository of the newest backup.
    fn back_up_link(&self) -> String {
        let repository = self.backups.first().map_or("", |(repository, _)| repository);
        link::with(&upkeep::back_up(&self.name).link, &[("repository", repository)])
    }

    fn restore_link(&self, repository: &str, id: &str) -> String {
        let form = upkeep::restore(repository, &self.name, id).link;
        link::with(&form, &[("new_name", &format!("{}-restored", self.name))])
    }
}

/// The progress and the result of one operation.
#[derive(Debug, Template)]
#[template(path = "operation.html", whitespace = "minimize")]
pub struct OperationPage {
    pub frame: Frame,
    pub operation: Operation,
    /// The volume that a restore makes. Empty if unknown.
    pub volume: String,
}

impl OperationPage {
    fn has_made_volume(&self) -> bool {
        self.operation.state == OperationState::Done && !self.volume.is_empty()
    }
}

/// The receivers of notifications.
#[derive(Debug, Template)]
#[template(path = "notifications.html", whitespace = "minimize")]
pub struct NotificationsPage {
    pub frame: Frame,
    pub receivers: Receivers,
}

/// The projects, with their use and quotas.
#[derive(Debug, Template)]
#[template(path = "projects.html", whitespace = "minimize")]
pub struct ProjectsPage {
    pub frame: Frame,
    pub projects: Page<ProjectUse>,
}

impl ProjectsPage {
    fn volumes_link(project: &str) -> String {
        link::with(link::VOLUMES, &[("prefix", &format!("{project}/"))])
    }

    fn is_full(project: &ProjectUse) -> bool {
        project.quota.is_some_and(|quota| project.provisioned >= quota)
            || project.max_volumes.is_some_and(|most| project.volumes >= most)
    }
}
