//! The flags of `nbdctl job set`.

use clap::{ArgGroup, ValueEnum};
use nbd_api::job::{Job, UpdateJob};
use nbd_api_client::Request;
use nbd_service::HumanDuration;

use super::selector;
use crate::api::requests;
use crate::copying::parse_keep_deleted;
use crate::failure::Failure;
use crate::labels::Label;

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("changes").required(true).multiple(true)))]
pub(super) struct Args {
    /// A name from `nbdctl job list`.
    job: String,
    /// Back up into this repository. The backups in the present one stay.
    #[arg(long, group = "changes", alias = "repository")]
    repo: Option<String>,
    /// Run each day at this time.
    #[arg(long, group = "changes", value_name = "HH:MM")]
    at: Option<String>,
    /// The time zone of --at and of the periods of --keep, such as Europe/Berlin.
    #[arg(long, group = "changes", alias = "timezone", value_name = "ZONE")]
    time_zone: Option<String>,
    /// Run at this interval, such as 1h.
    #[arg(long, group = "changes", value_name = "TIME", conflicts_with_all = ["at", "time_zone"])]
    every: Option<HumanDuration>,
    /// Cover the volumes with this label, in place of the present labels. Can be repeated.
    #[arg(long = "label", short = 'l', group = "changes", value_name = "KEY=VALUE")]
    #[arg(visible_alias = "selector")]
    labels: Vec<Label>,
    /// Back up all volumes of the job as of one instant.
    #[arg(long, group = "changes")]
    together: bool,
    /// The rules for this job's backups, which also apply to its earlier ones.
    #[arg(long, group = "changes", value_name = "SCHEDULE")]
    keep: Option<String>,
    /// Delete this job's backups of a volume this long after its deletion, such as 90d.
    #[arg(long, group = "changes", value_name = "TIME", value_parser = parse_keep_deleted)]
    keep_deleted: Option<HumanDuration>,
    /// Read at most this many bytes a second from the volumes, such as 50MiB.
    #[arg(long, group = "changes", value_name = "RATE")]
    #[arg(value_parser = nbd_api_client::parse_bandwidth)]
    limit_rate: Option<u64>,
    /// Give these options their defaults again.
    #[arg(long, group = "changes", value_name = "OPTION", value_delimiter = ',')]
    unset: Vec<Setting>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Setting {
    TimeZone,
    Label,
    Together,
    Keep,
    KeepDeleted,
    LimitRate,
}

impl Args {
    pub(super) fn request(&self) -> Result<Request<Job>, Failure> {
        let seconds = |time: HumanDuration| time.get().as_secs();
        let labels = Some(selector(self.labels.clone())?).filter(|labels| !labels.is_empty());
        let update = UpdateJob {
            repository: self.repo.clone(),
            at: self.at.clone(),
            every_seconds: self.every.map(seconds),
            time_zone: self.change(Setting::TimeZone, self.time_zone.clone())?,
            keep: self.change(Setting::Keep, self.keep.clone())?,
            keep_deleted_seconds: self
                .change(Setting::KeepDeleted, self.keep_deleted.map(seconds))?,
            limit_rate: self.change(Setting::LimitRate, self.limit_rate)?,
            labels: self.change(Setting::Label, labels)?.map(Option::unwrap_or_default),
            together: self
                .change(Setting::Together, self.together.then_some(()))?
                .map(|it| it.is_some()),
        };
        Ok(requests::update_job(&self.job, &update))
    }

    /// `None` leaves the setting as it is, and `Some(None)` removes it.
    fn change<T>(&self, setting: Setting, new: Option<T>) -> Result<Option<Option<T>>, Failure> {
        match (new, self.unset.contains(&setting)) {
            (Some(_), true) => Err(Failure::usage("--unset names an option that is also given")),
            (None, false) => Ok(None),
            (new, _) => Ok(Some(new)),
        }
    }
}
