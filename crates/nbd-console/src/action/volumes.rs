//! The changes of volumes and snapshots.

use nbd_api::command::Command;

use super::description::{Description, Notice, labelled, or};
use super::field::Control::{Check, Hidden, Lines, NewSize, Optional, Required};
use super::field::{Field, LABELS, field};
use crate::format::{Number as _, Text as _};
use crate::link;

pub(crate) const CREATE: &str = "/console/volumes/create";
pub(super) const GROW: &str = "/console/volumes/grow";
pub(super) const LIMIT: &str = "/console/volumes/limit";
pub(super) const DELETE: &str = "/console/volumes/delete";
pub(super) const SNAPSHOT: &str = "/console/volumes/snapshots/create";
pub(super) const DELETE_SNAPSHOT: &str = "/console/volumes/snapshots/delete";
pub(super) const CLONE: &str = "/console/volumes/clone";
pub(super) const ROLLBACK: &str = "/console/volumes/snapshots/rollback";
pub(super) const FLATTEN: &str = "/console/volumes/flatten";
pub(super) const EDIT: &str = "/console/volumes/edit";
pub(super) const RENAME: &str = "/console/volumes/rename";
pub(super) const UNDELETE: &str = "/console/volumes/deleted/undelete";
pub(super) const PURGE: &str = "/console/volumes/deleted/purge";
pub(crate) const KEEP_DELETED: &str = "/console/capacity/keep-deleted";
pub(crate) const BULK_SNAPSHOT: &str = "/console/volumes/selected/snapshot";
pub(crate) const BULK_LABEL: &str = "/console/volumes/selected/label";
pub(crate) const BULK_DELETE: &str = "/console/volumes/selected/delete";

const KEY: Field = field("key", Hidden, "", "");
const CREATED: Notice = ("created", "The volume was created.");
const ALL_DONE: Notice =
    ("all-done", "The change is done for each selected volume that still had its name.");

pub(super) fn create() -> Description<'static> {
    const FIELDS: &[Field] = &[
        KEY,
        field("name", Required, "Name", "Clients attach to this name."),
        field("size", NewSize, "Size (optional)", "Such as 10GiB."),
        field("description", Optional, "Description (optional)", "What the volume is for."),
        LABELS,
    ];
    Description::new("Create volume", CREATE, link::VOLUMES, CREATED)
        .title("Create a volume")
        .fields(FIELDS)
        .result(|values| link::volume(&values.name))
        .command(|values| {
            let command = Command::new("volume create", &[or(&values.name, "NAME")])
                .option("--size", &values.size)
                .option("--description", &values.description);
            labelled(command, values.label_lines())
        })
}

pub(crate) fn grow(name: &str) -> Description<'_> {
    const FIELDS: &[Field] =
        &[field("size", Required, "New size", "The total size, such as 20GiB.")];
    let notice = ("grown", "The volume has its new size.");
    Description::new("Grow volume", link::with(GROW, &[("name", name)]), link::volume(name), notice)
        .object(name.short())
        .fields(FIELDS)
        .command(|values| Command::new("volume grow", &[name, or(&values.size, "SIZE")]))
}

pub(crate) fn limit(name: &str) -> Description<'_> {
    const FIELDS: &[Field] = &[
        field("iops_limit", Optional, "Requests a second", "Such as 5000. Empty means no limit."),
        field(
            "bandwidth_limit",
            Optional,
            "Bytes a second",
            "Such as 200MiB. Empty means no limit.",
        ),
    ];
    let notice = ("limited", "The volume has its new limits.");
    Description::new("Set limits", link::with(LIMIT, &[("name", name)]), link::volume(name), notice)
        .object(format!("of {}", name.short()))
        .fields(FIELDS)
        .command(|values| {
            Command::new("volume set", &[name])
                .option("--iops", or(&values.iops_limit, "0"))
                .option("--bandwidth", or(&values.bandwidth_limit, "0"))
        })
}

pub(crate) fn delete<'a>(name: &'a str, id: &str) -> Description<'a> {
    let form = link::with(DELETE, &[("name", name), ("id", id)]);
    let notice = ("deleted", "The volume was deleted.");
    Description::new("Delete volume", form, link::volume(name), notice)
        .object(name.short())
        .destructive()
        .result(|_| link::VOLUMES.to_owned())
        .command(|values| {
            Command::new("volume rm", &[name])
                .flag("--with-snapshots", values.with_snapshots)
                .flag("--when-unused", values.with_snapshots && values.when_unused)
                .flag("--force", values.force)
        })
}

pub(crate) fn snapshot(volume: &str) -> Description<'_> {
    const HELP: &str = "Letters, digits and . _ : -. The default is the time in UTC.";
    const FIELDS: &[Field] = &[KEY, field("name", Optional, "Name (optional)", HELP), LABELS];
    let form = link::with(SNAPSHOT, &[("volume", volume)]);
    let notice = ("snapshot-taken", "The snapshot was taken.");
    Description::new("Take snapshot", form, link::volume(volume), notice)
        .object(format!("of {}", volume.short()))
        .fields(FIELDS)
        .command(move |values| {
            let arguments = [volume, &values.name];
            let given = if values.name.is_empty() { &arguments[..1] } else { &arguments };
            labelled(Command::new("snapshot create", given), values.label_lines())
        })
}

pub(crate) fn delete_snapshot(volume: &str, name: &str, id: &str) -> Description<'static> {
    let form = link::with(DELETE_SNAPSHOT, &[("volume", volume), ("name", name), ("id", id)]);
    let notice = ("snapshot-deleted", "The snapshot was deleted.");
    let snapshot = format!("{volume}@{name}");
    Description::new("Delete snapshot", form, link::volume(volume), notice)
        .object(snapshot.short())
        .destructive()
        .command(move |values| {
            Command::new("snapshot rm", &[&snapshot])
                .flag("--when-unused", values.when_unused)
                .flag("--force", values.force)
        })
}

pub(crate) fn clone(source: &str) -> Description<'_> {
    const FIELDS: &[Field] =
        &[KEY, field("name", Required, "Name of the clone", "Clients attach to this name.")];
    let form = link::with(CLONE, &[("source", source)]);
    Description::new("Clone", form, link::volume(source), CREATED)
        .object(source.short())
        .fields(FIELDS)
        .result(|values| link::volume(&values.name))
        .command(|values| Command::new("volume clone", &[source, or(&values.name, "NAME")]))
}

pub(crate) fn roll_back(volume: &str, snapshot: &str) -> Description<'static> {
    let form = link::with(ROLLBACK, &[("volume", volume), ("snapshot", snapshot)]);
    let notice =
        ("rolled-back", "The volume was rolled back. Its newest snapshot has the earlier content.");
    let snapshot = format!("{volume}@{snapshot}");
    Description::new("Roll back", form, link::volume(volume), notice)
        .object(format!("to {}", snapshot.short()))
        .fields(&[KEY])
        .command(move |values| {
            Command::new("volume rollback", &[&snapshot]).flag("--force", values.force)
        })
}

pub(crate) fn flatten(name: &str) -> Description<'_> {
    let form = link::with(FLATTEN, &[("volume", name)]);
    let notice = ("flattening", "The flatten has started.");
    Description::new("Flatten volume", form, link::volume(name), notice)
        .object(name.short())
        .command(|_| Command::new("volume flatten", &[name]))
}

pub(crate) fn edit(name: &str) -> Description<'_> {
    const HELP: &str = "How many to keep, such as hourly:24 daily:14. Empty means none.";
    const FIELDS: &[Field] = &[
        field("old_labels", Hidden, "", ""),
        field("description", Lines(2), "Description", "What the volume is for."),
        LABELS,
        field("snapshot_schedule", Optional, "Automatic snapshots", HELP),
    ];
    let form = link::with(EDIT, &[("volume", name)]);
    let notice = ("changed", "The volume was changed.");
    Description::new("Edit volume", form, link::volume(name), notice)
        .object(name.short())
        .fields(FIELDS)
        .command(|values| {
            let command = Command::new("volume set", &[name])
                .option("--description", &values.description)
                .flag("--description ''", values.description.is_empty())
                .option("--snapshots", or(&values.schedule, "none"));
            let command = labelled(command, values.new_label_lines());
            values.removed_labels().fold(command, |it, key| it.option("--unlabel", key))
        })
}

pub(crate) fn rename(name: &str) -> Description<'_> {
    const FIELDS: &[Field] =
        &[field("name", Required, "New name", "Clients attach to this name from now on.")];
    let form = link::with(RENAME, &[("volume", name)]);
    let notice = ("renamed", "The volume has its new name.");
    Description::new("Rename volume", form, link::volume(name), notice)
        .object(name.short())
        .fields(FIELDS)
        .result(|values| link::volume(&values.name))
        .command(|values| Command::new("volume rename", &[name, or(&values.name, "NEW")]))
}

pub(crate) fn undelete<'a>(name: &'a str, id: &'a str) -> Description<'a> {
    const FIELDS: &[Field] =
        &[field("name", Required, "Name", "Choose another one if a new volume has this name.")];
    let form = link::with(UNDELETE, &[("volume", name), ("id", id)]);
    Description::new("Undelete volume", form, link::DELETED, ("undeleted", "The volume is back."))
        .object(name.short())
        .fields(FIELDS)
        .result(|values| link::volume(&values.name))
        .command(move |values| {
            Command::new("volume undelete", &[name])
                .option("--id", id)
                .option("--as", if values.name == name { "" } else { &values.name })
        })
}

pub(crate) fn purge<'a>(name: &'a str, id: &'a str) -> Description<'a> {
    let form = link::with(PURGE, &[("volume", name), ("id", id)]);
    let notice = ("purged", "The volume is gone for good.");
    Description::new("Purge volume", form, link::DELETED, notice)
        .object(name.short())
        .destructive()
        .command(|_| Command::new("volume purge", &[name]).option("--id", id))
}

pub(super) fn keep_deleted() -> Description<'static> {
    const HELP: &str = "Such as 24h. With 0s, a deletion is final at once.";
    const FIELDS: &[Field] = &[field("keep_deleted_seconds", Required, "Keep for", HELP)];
    let notice = ("keeping", "The new time applies to volumes that are deleted from now on.");
    Description::new("Keep deleted volumes", KEEP_DELETED, link::DELETED, notice)
        .fields(FIELDS)
        .command(|values| {
            Command::new("cluster set", &[])
                .option("--keep-deleted", or(&values.keep_deleted, "TIME"))
        })
}

/// The id and the name of each selected volume.
type Selected = [(String, String)];

fn bulk_link(path: &str, volumes: &Selected) -> String {
    let add =
        |link: String, (id, name): &_| link::with(&link, &[("selected", &format!("{id} {name}"))]);
    volumes.iter().fold(path.to_owned(), add)
}

fn names(volumes: &Selected) -> impl Iterator<Item = &str> {
    volumes.iter().map(|(_, name)| name.as_str())
}

pub(super) fn snapshot_each(volumes: &Selected) -> Description<'_> {
    const FIELDS: &[Field] = &[
        KEY,
        field("name", Required, "Name of the snapshots", "Letters, digits and . _ : -."),
        field("together", Check, "Take them at one instant, as a group", ""),
    ];
    Description::new("Take snapshots", bulk_link(BULK_SNAPSHOT, volumes), link::VOLUMES, ALL_DONE)
        .object(format!("of {}", volumes.len().counted("volume")))
        .fields(FIELDS)
        .group_notice(("group-taken", "The snapshots were taken at one instant."))
        .commands(|values| {
            let snapshot = or(&values.name, "NAME");
            if values.together {
                let words = Vec::from_iter([snapshot].into_iter().chain(names(volumes)));
                return vec![Command::new("snapshot group", &words)];
            }
            names(volumes).map(|name| Command::new("snapshot create", &[name, snapshot])).collect()
        })
}

pub(super) fn label_each(volumes: &Selected) -> Description<'_> {
    Description::new("Set labels", bulk_link(BULK_LABEL, volumes), link::VOLUMES, ALL_DONE)
        .object(format!("of {}", volumes.len().counted("volume")))
        .fields(&[LABELS])
        .commands(|values| {
            let set =
                |name| labelled(Command::new("volume set", &[name]), values.new_label_lines());
            names(volumes).map(set).collect()
        })
}

pub(super) fn delete_each(volumes: &Selected) -> Description<'_> {
    const FIELDS: &[Field] = &[
        field("with_snapshots", Check, "Delete their snapshots too", ""),
        field("force", Check, "Disconnect their clients", ""),
    ];
    Description::new("Delete", bulk_link(BULK_DELETE, volumes), link::VOLUMES, ALL_DONE)
        .object(volumes.len().counted("volume"))
        .destructive()
        .fields(FIELDS)
        .commands(|values| {
            let remove = |name| {
                Command::new("volume rm", &[name])
                    .flag("--with-snapshots", values.with_snapshots)
                    .flag("--force", values.force)
            };
            names(volumes).map(remove).collect()
        })
}
