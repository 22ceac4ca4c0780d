//! `nbdctl snapshot rm` and `purge`.

use std::collections::HashMap;

use nbd_api::Snapshot;
use nbd_copy::standby;
use nbd_service::stderr;

use super::look_up;
use crate::api::{Client, ListScope, requests};
use crate::failure::{CONFLICT, Failure, NOT_FOUND};
use crate::output::{CommandContext, check_complete, terminal};
use crate::snapshot_name::split;
use crate::{human, shell};

#[derive(Debug, clap::Args)]
pub(super) struct Flags {
    /// Disconnect attached clients, and delete the snapshots.
    #[arg(long, short)]
    force: bool,
    /// If clones need a snapshot, hide it now and free it with the last of them.
    #[arg(long)]
    when_unused: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

pub(super) const HELP: &str = "\
Examples:
  nbdctl snapshot rm vol1@monday
  nbdctl snapshot rm vol1 monday tuesday --yes
  nbdctl snapshot rm vol1@monday --force         # disconnects its clients
  nbdctl snapshot rm base@v1 --when-unused       # although it has clones
  nbdctl snapshot rm --group 5f0c9a7e21d4b386

Without these options, a snapshot with attached clients or with clones is not deleted, and the exit
code is 3. The last complete round of a standby needs --force too. The space of a deleted snapshot
becomes free soon after.";

pub(super) const PURGE_HELP: &str = "\
Examples:
  nbdctl snapshot purge vol1
  nbdctl volume set vol1 --snapshots none && nbdctl snapshot purge vol1 --yes

A schedule stays, and takes new snapshots. Without --force or --when-unused, snapshots with clients
or clones stay too, and the exit code is 3. The last complete round of a standby always stays, and
so does the previous content of an unfinished volume.";

/// Deletes each named snapshot, and continues after a failure.
pub(super) fn named(
    mut context: CommandContext,
    words: &[String],
    flags: &Flags,
) -> Result<(), Failure> {
    let exports = full_names(words)?;
    confirm_removal(&exports, flags.yes)?;
    Failure::for_each_name(&exports, |export| {
        delete(&context.client, &look_up(&context.client, split(export)?)?, flags)?;
        context.out.print_message(&format!("{} deleted", human::name(export)))
    })
}

/// Deletes the snapshots of a group, or none if one is in use.
pub(super) fn group(mut context: CommandContext, id: &str, flags: &Flags) -> Result<(), Failure> {
    let snapshots = context.client.ask(&requests::snapshot_group(id))?.snapshots;
    let exports: Vec<_> = snapshots.into_iter().map(|it| it.export).collect();
    confirm_removal(&exports, flags.yes)?;
    let request = requests::delete_snapshot_group(id);
    let result = context.client.send(&request.force(flags.force).when_unused(flags.when_unused));
    // The usual hints would take the id for the name of a volume.
    let hint = "--force disconnects clients; --when-unused frees a snapshot with its last clone";
    result.map_err(|it| if it.code() == CONFLICT { it.without_notes().hint(hint) } else { it })?;
    let mut lines = exports.iter().map(|export| format!("{} deleted", human::name(export)));
    lines.try_for_each(|line| context.out.print_message(&line))
}

/// Deletes the snapshots that `volume` has now, and continues after a failure.
pub(super) fn all(mut context: CommandContext, volume: &str, flags: &Flags) -> Result<(), Failure> {
    let page = context.client.collect(&requests::snapshots(Some(volume)), ListScope::All)?;
    check_complete(&page.missing_shards)?;
    let mut snapshots = page.items;
    let owner = context.client.ask(&requests::volume(volume))?;
    let round = standby::last_round(&owner, &snapshots).map(|round| round.id.clone());
    if let Some(id) = round.or_else(|| owner.fill?.snapshot) {
        for needed in snapshots.extract_if(.., |snapshot| snapshot.id == id) {
            let export = human::name(&needed.export);
            let reason = "it has the last complete data of this standby or unfinished volume";
            stderr::print_line(&format!("note: {export} stays: {reason}"));
        }
        if snapshots.is_empty() {
            return Ok(());
        }
    }
    if snapshots.is_empty() {
        return context.out.print_message(&format!("{} has no snapshots", human::name(volume)));
    }
    let exports: Vec<_> = snapshots.iter().map(|it| it.export.clone()).collect();
    let by_name: HashMap<_, _> = snapshots.iter().map(|it| (it.export.as_str(), it)).collect();
    confirm_removal(&exports, flags.yes)?;
    Failure::for_each_name(&exports, |export| {
        match delete(&context.client, by_name[export], flags) {
            Ok(()) => context.out.print_message(&format!("{} deleted", human::name(export))),
            // The schedule may have deleted the snapshot meanwhile.
            Err(failure) if failure.code() == NOT_FOUND => Ok(()),
            Err(failure) => Err(failure),
        }
    })
}

/// Reads `VOLUME@NAME...` or `VOLUME NAME...`. One invalid word refuses the whole line.
fn full_names(words: &[String]) -> Result<Vec<String>, Failure> {
    let is_short = !words.iter().any(|word| word.contains('@'));
    let exports = match words {
        [volume] if is_short => {
            let purge = shell::nbdctl("snapshot purge", &[volume]);
            return Err(Failure::usage(format!("{volume:?} names no snapshot: write VOLUME@NAME"))
                .hint(format!("`{purge}` deletes all snapshots of the volume")));
        }
        [volume, names @ ..] if is_short => {
            names.iter().map(|name| format!("{volume}@{name}")).collect()
        }
        _ => words.to_vec(),
    };
    exports.iter().try_for_each(|export| split(export).map(drop))?;
    Ok(exports)
}

fn confirm_removal(exports: &[String], yes: bool) -> Result<(), Failure> {
    let shown: Vec<String> = exports.iter().map(|export| human::name(export)).collect();
    let question = match shown.as_slice() {
        [one] => format!("Delete the snapshot {one}?"),
        many => format!("Delete {} snapshots: {}?", many.len(), many.join(" ")),
    };
    terminal::confirm(&question, yes)
}

fn delete(client: &Client, snapshot: &Snapshot, flags: &Flags) -> Result<(), Failure> {
    let request = requests::delete_snapshot(snapshot);
    client.send(&request.force(flags.force).when_unused(flags.when_unused)).map(drop)
}
