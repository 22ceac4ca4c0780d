//! The backup jobs that the cluster runs.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::command::Command;
use crate::{Labels, Timestamp};

/// What a job does, and when. Exactly one of `at` and `every_seconds` is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JobSettings {
    pub name: String,
    /// The name of a repository of the cluster.
    pub repository: String,
    /// The time of a daily run, as `HH:MM`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// The IANA time zone of `at`. Default: UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// The time between two runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_seconds: Option<u64>,
    /// Which backups stay, such as `daily:14 weekly:8`. Default: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<String>,
    /// How long the backups of a deleted volume stay. Default: forever.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_deleted_seconds: Option<u64>,
    /// The job covers the volumes that have all these labels.
    #[serde(default)]
    pub labels: Labels,
    /// The most bytes that the job reads from volumes in a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_rate: Option<u64>,
    /// Whether each run backs up all its volumes as of one instant. They can be at most 64.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub together: bool,
}

/// A change of a job. An absent field stays as it is, and `null` removes the setting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct UpdateJob {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub repository: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every_seconds: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_deleted_seconds: Option<Option<u64>>,
    /// Replaces all labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<Labels>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit_rate: Option<Option<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub together: Option<bool>,
}

impl JobSettings {
    /// The command that adds this job.
    #[must_use]
    pub fn command(&self) -> Command {
        let options = [
            ("--repo", Some(self.repository.clone())),
            ("--at", self.at.clone()),
            ("--time-zone", self.time_zone.clone()),
            ("--every", self.every_seconds.map(exact_time)),
            ("--keep", self.keep.clone()),
            ("--keep-deleted", self.keep_deleted_seconds.map(exact_time)),
            ("--limit-rate", self.limit_rate.map(|rate| rate.to_string())),
        ];
        let labels = self.labels.iter().map(|(name, it)| ("--label", Some(format!("{name}={it}"))));
        let command = Command::new("job add", &[&self.name]).flag("--together", self.together);
        let all = options.into_iter().chain(labels);
        all.fold(command, |it, (name, value)| it.option(name, &value.unwrap_or_default()))
    }
}

/// A time in the largest unit that loses nothing. `--keep-deleted` refuses the unit `m`.
#[must_use]
pub fn exact_time(seconds: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "min")].into_iter();
    let mut fitting = units.filter(|(length, _)| seconds > 0 && seconds.is_multiple_of(*length));
    let (length, unit) = fitting.next().unwrap_or((1, "s"));
    format!("{}{unit}", seconds / length)
}

/// A job and its state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Job {
    #[serde(flatten)]
    pub settings: JobSettings,
    /// Number of volumes that it covers now. Absent while a shard does not answer.
    pub volumes: Option<u64>,
    pub next_run: Timestamp,
    /// The last run that has tried each volume. Later attempts for failed volumes update it.
    pub last_run: Option<JobRun>,
    /// The ID of the operation of a run that is due or in progress.
    pub operation: Option<String>,
    /// The control API that works on it now.
    pub runner: Option<String>,
    /// What the operator should know, such as labels that match no volume.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// The result of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JobRun {
    pub started: Timestamp,
    pub ended: Timestamp,
    /// Number of volumes that have got a backup.
    pub succeeded: u64,
    /// Number of volumes that have not.
    pub failed: u64,
    pub uploaded_bytes: u64,
    /// The first failure. Absent if the whole run has succeeded.
    pub error: Option<String>,
}
