//! `nbdctl volume set`: changes one volume, or all volumes with a label.

use nbd_api::{UpdateVolume, Volume};

use super::limits::{self, LimitFlags};
use super::schedule::ScheduleFlag;
use crate::api::{ListScope, requests, with_labels};
use crate::failure::{Failure, NOT_FOUND};
use crate::human;
use crate::labels::{self, Label};
use crate::output::{CommandContext, check_complete};

/// Flags of `nbdctl volume set`.
#[derive(Debug, clap::Args)]
#[group(skip)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true)
          .args(["description", "labels", "unlabel", "snapshots", "iops", "bandwidth"]))]
pub(super) struct Args {
    /// The name of the volume.
    #[arg(required_unless_present = "selector")]
    name: Option<String>,
    /// Change all volumes that have this label. Repeat the option to require several labels.
    #[arg(long, value_name = "KEY=VALUE", conflicts_with = "name")]
    selector: Vec<Label>,
    /// A description of the volume.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// A label to set. Repeat the option for several labels.
    #[arg(long = "label", short = 'l', value_name = "KEY=VALUE")]
    labels: Vec<Label>,
    /// A label to remove. Repeat the option for several labels.
    #[arg(long, value_name = "KEY")]
    unlabel: Vec<String>,
    #[command(flatten)]
    schedule: ScheduleFlag,
    #[command(flatten)]
    limits: LimitFlags,
}

pub(super) const HELP: &str = "\
Examples:
  nbdctl volume set vol1 --description 'backups'
  nbdctl volume set vol1 --label tier=gold --unlabel team
  nbdctl volume set vol1 --snapshots 'hourly:24 daily:14'
  nbdctl volume set --selector tier=gold --snapshots daily:30
  nbdctl volume set vol1 --snapshots none        # keeps the existing snapshots
  nbdctl volume set vol1 --iops 5000 --bandwidth 200MiB
  nbdctl volume set vol1 --iops 0                # removes this limit

--selector changes the volumes that have the label now, and no later ones. If no volume has it, the
exit code is 2.";

pub(super) fn run(context: CommandContext, args: Args) -> Result<(), Failure> {
    let update = UpdateVolume {
        description: args.description,
        labels: labels::changes(args.labels, args.unlabel),
        snapshot_schedule: args.schedule.schedule()?.map(|schedule| schedule.to_string()),
        iops_limit: args.limits.iops,
        bandwidth_limit: args.limits.bandwidth,
    };
    match args.name {
        Some(name) => set_one(context, &name, &update),
        None => set_selected(context, &args.selector, &update),
    }
}

pub(super) fn set_one(
    mut context: CommandContext,
    name: &str,
    update: &UpdateVolume,
) -> Result<(), Failure> {
    let response = context.client.send(&requests::update_volume(name, update))?;
    context.out.print_response(&response, |_, volume| changed_line(volume, update))
}

/// Changes each selected volume, and continues after a failure.
fn set_selected(
    mut context: CommandContext,
    selector: &[Label],
    update: &UpdateVolume,
) -> Result<(), Failure> {
    let page =
        context.client.collect(&with_labels(requests::volumes(), selector), ListScope::All)?;
    let names = Vec::from_iter(page.items.into_iter().map(|volume| volume.name));
    // A change of only some volumes could remove the label that finds the others.
    check_complete(&page.missing_shards)
        .map_err(|failure| failure.note("no volume was changed"))?;
    if names.is_empty() {
        return Err(Failure::new(NOT_FOUND, "no volume has all labels of --selector"));
    }
    let mut objects = Vec::new();
    let result = Failure::for_each_name(&names, |name| {
        let response = context.client.send(&requests::update_volume(name, update))?;
        objects.push(response.text.trim_end().to_owned());
        context.out.print_message(changed_line(&response.value()?, update).trim_end())
    });
    if context.out.is_json() {
        context.out.print(&format!("[\n{}\n]\n", objects.join(",\n")))?;
    }
    result
}

fn changed_line(volume: &Volume, update: &UpdateVolume) -> String {
    let mut line = format!("{} changed", human::name(&volume.name));
    let has_limits = update.iops_limit.is_some() || update.bandwidth_limit.is_some();
    if (update.snapshot_schedule.is_none() && !has_limits) || !update.labels.is_empty() {
        line += &format!("; its labels: {}", labels::summary(&volume.labels));
    }
    if update.snapshot_schedule.is_some() {
        let schedule = volume.snapshot_schedule.as_deref().unwrap_or("none");
        line += &format!("; its snapshot schedule: {}", human::visible(schedule));
    }
    if has_limits {
        line += &format!("; its limits: {}", limits::summary(volume).as_deref().unwrap_or("none"));
    }
    line + "\n"
}
