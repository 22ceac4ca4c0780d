//! The commands of `nbdctl repo` that ask the cluster, and name a repository as it does.

use clap::Subcommand;
use nbd_api::Timestamp;
use nbd_api::repository::Repository;

use super::add;
use crate::api::{ApiFlags, ListScope, requests};
use crate::failure::Failure;
use crate::output::{Cell, Column, CommandContext, Output, Style, print_warnings};
use crate::{human, shell};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Let the cluster use an existing repository, for jobs and restores.
    Add(add::Args),
    /// List the volumes in a repository of the cluster, or the backups of one. Needs no key.
    #[command(after_help = "Examples:\n  nbdctl repo backups offsite\n  \
                            nbdctl repo backups offsite db")]
    Backups {
        /// A name from `nbdctl repo list`.
        repo_name: String,
        /// List the backups of this volume, newest first.
        volume: Option<String>,
    },
    /// Take a repository and its key from the cluster. The backups stay.
    #[command(after_help = "Example:\n  nbdctl repo remove offsite\n\n\
                            While a job uses the repository, the exit code is 3.")]
    Remove {
        /// A name from `nbdctl repo list`.
        repo_name: String,
    },
}

pub(super) fn run(command: &Command, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    let columns = |first, time| {
        vec![Column::left(first), Column::left(time), Column::right("AGE"), Column::right("SIZE")]
    };
    match command {
        Command::Add(args) => add::run(context, args),
        Command::Backups { repo_name, volume: None } => context.list(
            &requests::backed_up_volumes(repo_name),
            ListScope::All,
            columns("VOLUME", "LAST-BACKUP"),
            |out, it| backup_row(out, &it.volume, it.last_backup, it.size),
        ),
        Command::Backups { repo_name, volume: Some(volume) } => {
            let is_empty = std::cell::Cell::new(!context.out.is_json());
            context.list(
                &requests::backups(repo_name, volume),
                ListScope::All,
                columns("ID", "TIME").into_iter().chain([Column::left("GROUP")]).collect(),
                |out, it| {
                    is_empty.set(false);
                    let mut row = backup_row(out, &it.id, it.taken, it.size);
                    row.push(
                        it.group.as_deref().map_or_else(Cell::none, |id| human::name(id).into()),
                    );
                    row
                },
            )?;
            if is_empty.get() {
                print_warnings(&[format!(
                    "{} has no backup in this repository; `{}` lists the volumes",
                    human::name(volume),
                    shell::nbdctl("repo backups", &[repo_name])
                )]);
            }
            Ok(())
        }
        Command::Remove { repo_name } => {
            context.client.send(&requests::remove_repository(repo_name))?;
            let name = human::name(repo_name);
            context.out.print_message(&format!("repository {name} removed; its backups stay"))
        }
    }
}

fn backup_row(out: &Output, name: &str, time: Timestamp, size: u64) -> Vec<Cell> {
    let texts =
        [human::name(name), format!("{time:.0}"), human::age(out.now, time), human::amount(size)];
    texts.map(Cell::from).into()
}

pub(super) fn list(api_flags: &ApiFlags) -> Result<(), Failure> {
    let columns = ["NAME", "LOCATION", "REACHED-BY"].map(Column::left).into();
    let mut context = CommandContext::new(api_flags)?;
    context.list_with_warnings(&requests::repositories(), columns, row, |it| {
        it.warnings.iter().map(|warning| format!("{}: {warning}", it.name)).collect()
    })
}

fn row(_: &Output, repository: &Repository) -> Vec<Cell> {
    let Repository { name, location, reached_by, .. } = repository;
    let reached_by = match reached_by.as_slice() {
        // A project sees neither the location nor the control APIs.
        [] if location.is_empty() => Cell::none(),
        [] => Cell::new("none", Style::Bad),
        names => human::visible(&names.join(",")).into(),
    };
    let location = if location.is_empty() { Cell::none() } else { human::visible(location).into() };
    vec![human::name(name).into(), location, reached_by]
}
