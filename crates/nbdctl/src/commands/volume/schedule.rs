//! The option `--snapshots`.

use nbd_model::Schedule;

use crate::failure::Failure;

#[derive(Debug, clap::Args)]
pub(super) struct ScheduleFlag {
    /// How many automatic snapshots to keep for each period: hourly, daily, weekly and monthly.
    /// `none` means no schedule. Repeat the option for several rules.
    #[arg(long, value_name = "SCHEDULE", value_parser = not_empty)]
    snapshots: Vec<String>,
}

impl ScheduleFlag {
    /// The rules of all occurrences of the option. `None` without the option.
    pub(super) fn schedule(&self) -> Result<Option<Schedule>, Failure> {
        let parsed = (!self.snapshots.is_empty()).then(|| self.snapshots.join(" ").parse());
        parsed.transpose().map_err(|error| Failure::usage(format!("--snapshots: {error}")))
    }
}

/// An unset variable in a script must not remove a schedule.
fn not_empty(text: &str) -> Result<String, &'static str> {
    match text.contains(char::is_alphanumeric) {
        true => Ok(text.to_owned()),
        false => Err("it is empty; give rules such as daily:7, or `none` for no schedule"),
    }
}
