//! Renames volumes, and lists, undeletes and purges deleted ones.

use clap::Subcommand;
use nbd_api::volume::NAME_USERS;
use nbd_api::{DeletedVolume, RenameVolume, UndeleteVolume, Volume};
use nbd_service::stderr;

use crate::api::{Client, ListScope, requests};
use crate::failure::{CONFLICT, Failure, NOT_FOUND};
use crate::human;
use crate::output::{Cell, Column, CommandContext, Output, check_complete, terminal};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Give a volume without clients another name, at once.
    #[command(after_help = RENAME_HELP, alias = "mv")]
    Rename {
        /// The name of the volume.
        old: String,
        /// Its new name.
        new: String,
        /// Rename even a volume of Kubernetes, Docker or a mirror, which then no longer finds it.
        #[arg(long)]
        force: bool,
    },
    /// Bring a deleted volume back, with its snapshots.
    #[command(after_help = UNDELETE_HELP)]
    Undelete {
        #[command(flatten)]
        deleted: Deleted,
        /// Give the volume this name, instead of the one that it had.
        #[arg(long = "as", value_name = "NAME")]
        new_name: Option<String>,
    },
    /// Free a deleted volume now. On a terminal, nbdctl asks for confirmation.
    #[command(after_help = "Example:\n  nbdctl volume purge vol1")]
    Purge {
        #[command(flatten)]
        deleted: Deleted,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct Deleted {
    /// The name that the volume had.
    #[arg(value_name = "DELETED")]
    former_name: String,
    /// Chooses among several deleted volumes of this name; see `nbdctl volume list --deleted`.
    #[arg(long, value_name = "ID")]
    id: Option<String>,
}

const RENAME_HELP: &str = "\
Example:
  nbdctl volume rename db db-old

No data is copied. The volume keeps its snapshots, clones, settings and access rules. Its backups
in a repository continue, and stay incremental. Kubernetes, Docker and mirrors find a volume by its
name. A cluster from `nbdctl init` renames theirs only with --force.";

const UNDELETE_HELP: &str = "\
Examples:
  nbdctl cluster set --keep-deleted 24h      # once, before any deletion
  nbdctl volume list --deleted
  nbdctl volume undelete vol1
  nbdctl volume undelete vol1 --as vol1-old  # if a new volume has the name";

impl Deleted {
    /// The id of the one deleted volume that the arguments mean.
    fn find(&self, client: &Client) -> Result<String, Failure> {
        let name = &self.former_name;
        let page =
            client.collect(&requests::deleted_volumes().with_prefix(Some(name)), ListScope::All)?;
        let named = page.items.into_iter().map(|it| it.volume).filter(|it| it.name == *name);
        let is_meant = |id: &String| self.id.as_ref().is_none_or(|it| it == id);
        let ids = Vec::from_iter(named.map(|it| it.id).filter(is_meant));
        // A silent shard may have another volume of this name.
        if self.id.is_none() || ids.is_empty() {
            check_complete(&page.missing_shards)?;
        }
        let name = human::name(name);
        match &ids[..] {
            [id] => Ok(id.clone()),
            [] => Err(Failure::new(NOT_FOUND, format!("no deleted volume {name} is kept")).hint(
                "see `nbdctl volume list --deleted`, and `nbdctl cluster set --keep-deleted`",
            )),
            [last, ..] => Err(Failure::new(
                CONFLICT,
                format!("{} deleted volumes had the name {name}", ids.len()),
            )
            .hint(format!(
                "choose one of `nbdctl volume list --deleted`; the last one is --id {}",
                human::visible(last)
            ))),
        }
    }
}

pub(super) fn run(mut context: CommandContext, command: Command) -> Result<(), Failure> {
    match command {
        Command::Rename { old, new, force } => {
            let rename =
                if force { requests::rename_volume_by_force } else { requests::rename_volume };
            let response = context.client.send(&rename(&old, &RenameVolume { name: new }))?;
            let old = human::name(&old);
            let labels = response.value()?.labels;
            if let Some((_, user)) = NAME_USERS.iter().find(|it| labels.contains_key(it.0)) {
                stderr::print_line(&format!("warning: {user} still looks for the name {old}"));
            }
            let text =
                |_: &Output, it: &Volume| format!("{old} is now {}\n", human::name(&it.name));
            context.out.print_response(&response, text)
        }
        Command::Undelete { deleted, new_name } => {
            let (id, body) = (deleted.find(&context.client)?, UndeleteVolume { name: new_name });
            let response = context.client.send(&requests::undelete_volume(&id, &body))?;
            if response.value()?.is_emptied_claim() {
                stderr::print_line("note: it was emptied earlier, so only its snapshots have data");
            }
            context.out.print_response(&response, |_, it: &Volume| {
                format!("{} is back\n", human::name(&it.name))
            })
        }
        Command::Purge { deleted, yes } => {
            let (id, name) = (deleted.find(&context.client)?, human::name(&deleted.former_name));
            terminal::confirm(&format!("Free the deleted volume {name} for good?"), yes)?;
            context.client.send(&requests::purge_volume(&id))?;
            context.out.print_message(&format!("{name} is gone for good"))
        }
    }
}

pub(super) fn list_deleted(
    mut context: CommandContext,
    prefix: Option<&str>,
    limit: Option<u64>,
) -> Result<(), Failure> {
    let mut columns = vec![Column::left("NAME")];
    columns.extend(["SIZE", "USED", "SNAPSHOTS", "DELETED", "KEPT-FOR"].map(Column::right));
    columns.push(Column::left("ID"));
    let list = requests::deleted_volumes().with_prefix(prefix);
    context.list(&list, limit.into(), columns, |out, deleted: &DeletedVolume| {
        let DeletedVolume { volume, deleted, kept_until, allocated, snapshots } = deleted;
        vec![
            human::name(&volume.name).into(),
            human::amount(volume.size).into(),
            allocated.map_or_else(Cell::none, |bytes| human::amount(bytes).into()),
            Cell::number(snapshots.count.into()),
            format!("{} ago", human::age(out.now, *deleted)).into(),
            human::age(*kept_until, out.now).into(),
            human::visible(&volume.id).into(),
        ]
    })
}
