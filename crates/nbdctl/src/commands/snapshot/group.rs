//! `nbdctl snapshot group` and `groups`.

use nbd_api::{CreateSnapshotGroup, Labels, SnapshotGroup};

use super::REPEATED_WITHIN;
use crate::api::{Client, ListScope, requests, with_labels};
use crate::commands::volume;
use crate::failure::{Failure, NOT_FOUND};
use crate::labels::{Label, Selector};
use crate::output::{Cell, Column, CommandContext, Output, print_warnings};
use crate::{human, once};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The name of each snapshot.
    #[arg(value_name = "SNAPSHOT")]
    name: String,
    /// The names of 1 to 64 volumes, in any shards.
    #[arg(value_name = "VOLUME", required_unless_present = "selector")]
    volumes: Vec<String>,
    /// Take the volumes with this label. Repeat the option to require several labels.
    #[arg(long, value_name = "KEY=VALUE", conflicts_with = "volumes")]
    selector: Vec<Label>,
    /// A label of each snapshot. Repeat the option for several labels.
    #[arg(long = "label", short = 'l', value_name = "KEY=VALUE")]
    labels: Vec<Label>,
    /// An idempotency key, unique to this group. Repeating the command with the same key takes
    /// only one group.
    #[arg(long, value_name = "WORD", value_parser = volume::key)]
    key: Option<String>,
}

pub(super) const HELP: &str = "\
Examples:
  nbdctl snapshot group monday db-data db-log
  nbdctl snapshot group monday --selector app=shop
  nbdctl snapshot group monday db-data db-log --output json | jq -r .id

The command takes all snapshots or none. Together, they are as after one power failure. Writes to
the volumes pause for a moment. If a volume has a snapshot of this name, the exit code is 3.
If the command gets no response, repeat it within 10 minutes. It takes only one group.

`nbdctl snapshot groups` lists the groups, and `nbdctl snapshot rm --group ID` deletes one.";

pub(super) const LIST_HELP: &str = "\
Examples:
  nbdctl snapshot groups
  nbdctl snapshot groups --label reason=upgrade

A group is incomplete if one of its snapshots or volumes was deleted. If a shard does not answer,
its snapshots are missing too, and the exit code is 4.";

pub(super) fn take(mut context: CommandContext, args: Args) -> Result<(), Failure> {
    let Args { name, volumes, selector, labels, key } = args;
    let request = CreateSnapshotGroup {
        name,
        volumes,
        selector: required_labels(selector)?,
        labels: labels.into_iter().map(|label| (label.key, label.value)).collect(),
        ..CreateSnapshotGroup::default()
    };
    let take = |key: Option<&str>| requests::take_snapshot_group(&request, key);
    let response = once::post(&context.client, take, key.as_deref(), REPEATED_WITHIN)?;
    context.out.print_response(&response, |out, group: &SnapshotGroup| {
        let id = human::visible(&group.id);
        if response.status == 200 {
            let moment = human::moment(out.now, group.created);
            return format!("group {id} already exists: an earlier attempt took it at {moment}\n");
        }
        let exports = Vec::from_iter(group.snapshots.iter().map(|it| human::name(&it.export)));
        format!("group {id} created: {}\n", exports.join(" "))
    })?;
    warn_if_incomplete(&response.value()?);
    Ok(())
}

pub(super) fn list(mut context: CommandContext, selector: Selector) -> Result<(), Failure> {
    let columns = vec![
        Column::left("GROUP"),
        Column::left("NAME"),
        Column::right("AGE"),
        Column::left("STATE"),
        Column::right("SNAPSHOTS"),
        Column::left("VOLUMES"),
    ];
    let list = with_labels(requests::snapshot_groups(), &selector.labels());
    context.list(&list, ListScope::All, columns, row)
}

/// Fails if the group does not exist, and warns if it is incomplete.
pub(super) fn check(client: &Client, id: &str) -> Result<(), Failure> {
    let failure = match client.ask(&requests::snapshot_group(id)) {
        Ok(group) => {
            warn_if_incomplete(&group);
            return Ok(());
        }
        Err(failure) => failure,
    };
    // A project sees its own snapshots of a group, but not the group.
    let members = requests::snapshots(None).of_group(Some(id));
    if failure.code() != NOT_FOUND || client.collect(&members, ListScope::All)?.items.is_empty() {
        return Err(failure);
    }
    print_warnings(&[format!("group {id} also has volumes that your project does not manage")]);
    Ok(())
}

fn warn_if_incomplete(group: &SnapshotGroup) {
    let SnapshotGroup { id, complete, volume_count, snapshots, .. } = group;
    if !complete {
        let share = format!("{} of {volume_count} snapshots", snapshots.len());
        print_warnings(&[format!("group {id} is incomplete: it has {share}")]);
    }
}

pub(super) fn id(text: &str) -> Result<String, &'static str> {
    let is_id = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let rule = "expected 16 hexadecimal digits, as `nbdctl snapshot groups` prints them";
    is_id.then(|| text.to_ascii_lowercase()).ok_or(rule)
}

/// If the last value of a key counted, the group would lack volumes that the user has meant.
fn required_labels(selector: Vec<Label>) -> Result<Labels, Failure> {
    let mut labels = Labels::new();
    for Label { key, value } in selector {
        if labels.get(&key).is_some_and(|earlier| *earlier != value) {
            let message = format!("--selector requires two values of the label {key:?}");
            return Err(Failure::usage(message).hint("give the volumes one label, or name them"));
        }
        labels.insert(key, value);
    }
    Ok(labels)
}

fn row(out: &Output, group: &SnapshotGroup) -> Vec<Cell> {
    let volumes = Vec::from_iter(group.snapshots.iter().map(|it| human::name(&it.volume)));
    vec![
        human::visible(&group.id).into(),
        human::name(&group.name).into(),
        group.created.map_or_else(Cell::none, |then| human::age(out.now, then).into()),
        if group.complete { "complete" } else { "incomplete" }.to_owned().into(),
        format!("{}/{}", volumes.len(), group.volume_count).into(),
        volumes.join(",").into(),
    ]
}
