//! `nbdctl snapshot`: take, list, show, label and delete snapshots.
//!
//! - `diff`: compares two snapshots.
//! - `group`: takes and lists snapshots of several volumes at one instant.
//! - `remove`: deletes some or all snapshots of a volume.

mod diff;
mod group;
mod remove;

use std::time::Duration;

use clap::Subcommand;
use nbd_api::{CreateSnapshot, Snapshot, UpdateSnapshot};
use nbd_model::snapshot::KEEP_LABEL;

use crate::api::{ApiFlags, Client, requests, with_labels};
use crate::commands::volume;
use crate::failure::{CONFLICT, Failure, NOT_FOUND};
use crate::labels::{self, Label, LabelChanges, Selector};
use crate::output::{Cell, Column, CommandContext, Output};
use crate::snapshot_name::{SnapshotArgs, split};
use crate::{human, once, shell};

/// After a lost response, the same command counts as a retry for this long. A later command wants
/// the later content of the volume.
const REPEATED_WITHIN: Duration = Duration::from_secs(10 * 60);

/// Flags of `nbdctl snapshot`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Take a snapshot of a volume.
    #[command(after_help = CREATE_HELP, aliases = ["new", "take"])]
    Create {
        /// The name of the volume.
        #[arg(value_name = "VOLUME")]
        volume: String,
        /// The name of the snapshot. Default: the time in UTC.
        name: Option<String>,
        /// A label of the snapshot. Repeat the option for several labels.
        #[arg(long = "label", short = 'l', value_name = "KEY=VALUE")]
        labels: Vec<Label>,
        /// An idempotency key, unique to this snapshot. Repeating the command with the same key
        /// takes only one snapshot.
        #[arg(long, value_name = "WORD", value_parser = volume::key)]
        key: Option<String>,
    },
    /// Take snapshots of several volumes at one instant.
    #[command(after_help = group::HELP)]
    Group(group::Args),
    /// List the groups of snapshots.
    #[command(after_help = group::LIST_HELP)]
    Groups(Selector),
    /// List snapshots: by volume, and then oldest first.
    #[command(after_help = LIST_HELP, aliases = ["ls", "get"])]
    List {
        /// List only the snapshots of this volume.
        #[arg(value_name = "VOLUME")]
        volume: Option<String>,
        #[command(flatten)]
        selector: Selector,
        /// List only the snapshots of this group, and warn if it is incomplete.
        #[arg(long, value_name = "GROUP", value_parser = group::id)]
        group: Option<String>,
        /// List at most this number of snapshots. Default: all.
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
    },
    /// Show the details of a snapshot, and how to read it.
    #[command(after_help = SHOW_HELP, aliases = ["inspect", "info", "describe"])]
    Show(SnapshotArgs),
    /// List the ranges in which two snapshots differ.
    #[command(after_help = diff::HELP)]
    Diff(diff::Args),
    /// Change the labels of a snapshot.
    #[command(after_help = LABEL_HELP, aliases = ["set", "update"])]
    #[command(override_usage = "nbdctl snapshot label [OPTIONS] <VOLUME@NAME> [KEY=VALUE]...")]
    Label {
        /// The snapshot.
        #[arg(value_name = "VOLUME@NAME", value_parser = full_name)]
        snapshot: String,
        #[command(flatten)]
        changes: LabelChanges,
    },
    /// Keep an automatic snapshot until you delete it.
    #[command(after_help = KEEP_HELP)]
    Keep(SnapshotArgs),
    /// Delete snapshots. On a terminal, nbdctl asks for confirmation.
    #[command(after_help = remove::HELP, aliases = ["remove", "delete", "del"])]
    Rm {
        /// The snapshots, or a volume followed by names of its snapshots.
        #[arg(required_unless_present = "group", value_name = "VOLUME@NAME")]
        snapshots: Vec<String>,
        /// Delete the snapshots of the group with this id.
        #[arg(long, value_name = "GROUP", value_parser = group::id, conflicts_with = "snapshots")]
        group: Option<String>,
        #[command(flatten)]
        flags: remove::Flags,
    },
    /// Delete all snapshots of a volume. On a terminal, nbdctl asks for confirmation.
    #[command(after_help = remove::PURGE_HELP)]
    Purge {
        /// The name of the volume.
        volume: String,
        #[command(flatten)]
        flags: remove::Flags,
    },
    /// Create a writable copy of a snapshot, as `nbdctl volume clone` does.
    #[command(after_help = "Example:\n  nbdctl snapshot clone vol1@monday test1")]
    #[command(override_usage = "nbdctl snapshot clone [OPTIONS] <VOLUME@NAME> <NEW>")]
    Clone(volume::CloneArgs),
    /// Give a volume the content of a snapshot, as `nbdctl volume rollback` does.
    #[command(after_help = "Example:\n  nbdctl snapshot rollback vol1@monday", alias = "revert")]
    Rollback(volume::RollbackArgs),
}

pub(crate) const HELP: &str = "\
Examples:
  nbdctl snapshot create vol1 monday
  nbdctl snapshot group tuesday vol1 vol2     # both at one instant
  nbdctl snapshot list vol1
  nbdctl export vol1@monday monday.img
  nbdctl snapshot rm vol1@monday

Any NBD client can read a snapshot under the export name VOLUME@NAME.
`nbdctl volume set VOLUME --snapshots SCHEDULE` takes and deletes snapshots automatically.";

const CREATE_HELP: &str = "\
Examples:
  nbdctl snapshot create vol1 monday
  nbdctl snapshot create vol1 --label reason=upgrade     # named after the time
  nbdctl snapshot create vol1 --key job-4711             # safe to retry from any machine

A name has 1 to 128 characters of A-Z a-z 0-9 . _ : -. If it is in use, the exit code is 3.
If the command gets no response, repeat it within 10 minutes. It takes only one snapshot.

A file system in the snapshot is as after a power failure. For a clean one, run
`fsfreeze --freeze DIR` before this command and `fsfreeze --unfreeze DIR` after it.";

const LIST_HELP: &str = "\
Examples:
  nbdctl snapshot list vol1
  nbdctl snapshot list --label reason=upgrade
  nbdctl snapshot list vol1 --output name | xargs nbdctl snapshot rm

SIZE is the size that the volume had. `nbdctl volume list` shows the space that snapshots take up.
KIND is `auto` if a schedule took the snapshot, and will delete it. Its name then has the start of
its period, and TAKEN has the time of its content.

If a shard does not answer, its snapshots are missing, and the exit code is 4.";

const SHOW_HELP: &str = "\
Examples:
  nbdctl snapshot show vol1@monday
  nbdctl snapshot show vol1@monday --output json | jq -r .id";

const LABEL_HELP: &str = "\
Examples:
  nbdctl snapshot label vol1@monday checked=yes
  nbdctl snapshot label vol1@monday --unlabel checked";

const KEEP_HELP: &str = "\
Examples:
  nbdctl snapshot keep vol1@auto-2026-12-18T04
  nbdctl snapshot label vol1@auto-2026-12-18T04 --unlabel cinderblock/keep     # undoes it

Neither the schedule nor a full disk deletes a snapshot with the label cinderblock/keep. A node of a
release without this command ignores the label. While you have such nodes, clone the snapshot.";

fn full_name(text: &str) -> Result<String, Failure> {
    split(text).map(|_| text.to_owned())
}

fn look_up(client: &Client, (volume, name): (&str, &str)) -> Result<Snapshot, Failure> {
    let page = client.ask(&requests::snapshots(Some(volume)).named(name))?;
    let Some(snapshot) = page.items.into_iter().find(|snapshot| snapshot.name == name) else {
        let list = format!("`{}` shows its snapshots", shell::nbdctl("snapshot list", &[volume]));
        let message = format!("volume {volume:?} has no snapshot {name:?}");
        return Err(Failure::new(NOT_FOUND, message).hint(list));
    };
    Ok(snapshot)
}

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    match args.command {
        Command::Create { volume, name, labels, key } => {
            let labels = labels.into_iter().map(|label| (label.key, label.value)).collect();
            // Users of ZFS and rbd write VOLUME@NAME. A volume with the whole name comes first.
            let is_volume = || context.client.ask(&requests::volume(&volume)).is_ok();
            let (volume, name) = match (name, volume.rsplit_once('@')) {
                (None, Some((volume, name))) if !is_volume() => (volume, Some(name.to_owned())),
                (name, _) => (volume.as_str(), name),
            };
            create(context, volume, &CreateSnapshot { name, labels }, key.as_deref())
        }
        Command::Group(args) => group::take(context, args),
        Command::Groups(selector) => group::list(context, selector),
        Command::List { volume, selector, group, limit } => {
            let list = with_labels(requests::snapshots(volume.as_deref()), &selector.labels());
            let list = list.of_group(group.as_deref());
            context.list(&list, limit.into(), list_columns(), list_row)?;
            group.map_or(Ok(()), |id| group::check(&context.client, &id))
        }
        Command::Show(snapshot) => {
            let snapshot = look_up(&context.client, snapshot.names()?)?;
            context.show(&requests::snapshot(&snapshot), details_of)
        }
        Command::Diff(args) => diff::run(context, &args),
        Command::Label { snapshot, changes } => {
            label(context, &snapshot, &UpdateSnapshot { labels: changes.patch() })
        }
        Command::Keep(snapshot) => keep(context, &snapshot),
        Command::Rm { group: Some(id), flags, .. } => remove::group(context, &id, &flags),
        Command::Rm { snapshots, flags, .. } => remove::named(context, &snapshots, &flags),
        Command::Purge { volume, flags } => remove::all(context, &volume, &flags),
        Command::Clone(args) => {
            // Otherwise `snapshot clone vol1 monday` would copy the present content to `monday`.
            split(&args.source)?;
            args.run(context, api_flags)
        }
        Command::Rollback(args) => args.run(context),
    }
}

fn create(
    mut context: CommandContext,
    volume: &str,
    request: &CreateSnapshot,
    key: Option<&str>,
) -> Result<(), Failure> {
    if volume.is_empty() {
        return Err(Failure::usage("the name of the volume is empty"));
    }
    let take = |key: Option<&str>| requests::take_snapshot(volume, request, key);
    let response = once::post(&context.client, take, key, REPEATED_WITHIN)?;
    context.out.print_response(&response, |out, snapshot: &Snapshot| {
        let (export, size) = (human::name(&snapshot.export), human::size(snapshot.size));
        if response.status != 200 {
            return format!("{export} created: {size}, read-only\n");
        }
        let moment = human::moment(out.now, snapshot.created);
        format!("{export} already exists: an earlier attempt took it at {moment}\n")
    })
}

fn list_columns() -> Vec<Column> {
    vec![
        Column::left("SNAPSHOT"),
        Column::right("SIZE"),
        Column::right("AGE"),
        Column::left("KIND"),
        Column::right("SESSIONS"),
        Column::right("CLONES"),
        Column::left("LABELS"),
        Column::left("TAKEN"),
    ]
}

fn list_row(out: &Output, snapshot: &Snapshot) -> Vec<Cell> {
    vec![
        human::name(&snapshot.export).into(),
        human::amount(snapshot.size).into(),
        snapshot.created.map_or_else(Cell::none, |then| human::age(out.now, then).into()),
        if snapshot.automatic { "auto" } else { "manual" }.to_owned().into(),
        Cell::number(snapshot.sessions.into()),
        Cell::number(snapshot.clone_count.into()),
        labels::cell(&snapshot.labels),
        snapshot.created.map_or_else(Cell::none, |then| format!("{then:.0}").into()),
    ]
}

fn details_of(out: &Output, snapshot: &Snapshot) -> String {
    let kind = if snapshot.automatic { "auto: the schedule will delete it" } else { "manual" };
    let mut clones: Vec<String> = snapshot.clones.iter().map(|name| human::name(name)).collect();
    let unnamed = (snapshot.clone_count as usize).saturating_sub(clones.len());
    clones.extend((unnamed > 0).then(|| format!("and {unnamed} more")));
    out.details(&[
        ("Name", vec![human::name(&snapshot.name).into()]),
        ("Volume", vec![human::name(&snapshot.volume).into()]),
        ("Size", vec![human::size(snapshot.size).into()]),
        ("Created", vec![human::moment(out.now, snapshot.created).into()]),
        ("Kind", vec![kind.to_owned().into()]),
        ("Shard", vec![Cell::number(snapshot.shard.into())]),
        ("Sessions", vec![Cell::number(snapshot.sessions.into())]),
        ("Clones", clones.into_iter().map(Into::into).collect()),
        ("Id", vec![human::visible(&snapshot.id).into()]),
        ("Group", snapshot.group.iter().map(|id| human::visible(id).into()).collect()),
        ("Labels", labels::texts(&snapshot.labels).into_iter().map(Into::into).collect()),
        ("Export", vec![format!("{}, read-only", human::name(&snapshot.export)).into()]),
        ("Attach", vec![format!("sudo {}", shell::nbdctl("attach", &[&snapshot.export])).into()]),
        ("Copy", vec![shell::nbdctl("export", &[&snapshot.export, "FILE"]).into()]),
    ])
}

fn label(
    mut context: CommandContext,
    export: &str,
    update: &UpdateSnapshot,
) -> Result<(), Failure> {
    let snapshot = look_up(&context.client, split(export)?)?;
    let response = context.client.send(&requests::update_snapshot(&snapshot, update))?;
    context.out.print_response(&response, |_, snapshot: &Snapshot| {
        let labels = labels::summary(&snapshot.labels);
        format!("{} changed; its labels: {labels}\n", human::name(&snapshot.export))
    })
}

fn keep(mut context: CommandContext, snapshot: &SnapshotArgs) -> Result<(), Failure> {
    let snapshot = look_up(&context.client, snapshot.names()?)?;
    let labels = [(KEEP_LABEL.to_owned(), Some("true".to_owned()))].into();
    let response =
        context.client.send(&requests::update_snapshot(&snapshot, &UpdateSnapshot { labels }))?;
    let Snapshot { export, automatic, .. } = response.value()?;
    let name = human::name(&export);
    if automatic {
        let clone = shell::nbdctl("volume clone", &[&export, "NEW"]);
        let message = format!("{name} can still expire: its leader runs an earlier release");
        let hint = format!("upgrade all nodes, or keep the snapshot with `{clone}`");
        return Err(Failure::new(CONFLICT, message).hint(hint));
    }
    context.out.print_response(&response, |_, _| format!("{name} stays until you delete it\n"))
}
