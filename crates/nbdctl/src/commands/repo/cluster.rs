//! The commands of `nbdctl repo` that ask the cluster, and name a repository as it does.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use nbd_api::Timestamp;
use nbd_api::repository::Repository;
use nbd_backup::Key;

use super::add;
use crate::api::{ApiFlags, ListScope, requests};
use crate::copying::{is_stream, key_file};
use crate::failure::{CONFLICT, Failure};
use crate::output::{Cell, Column, CommandContext, Output, Style, print_warnings};
use crate::{human, shell};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Give the cluster a repository under a name. Creates a missing one.
    #[command(mut_arg("path", |arg| arg.help(super::LOCATION_HELP).value_name("LOCATION")))]
    #[command(mut_arg("key_file", |arg| arg.help("The key file to create or to use")))]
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
    /// Save the key of a repository of the cluster in a file.
    #[command(after_help = "Example:\n  nbdctl repo key offsite prod.key\n\n\
                            If the file has another key, the exit code is 3.")]
    Key {
        /// A name from `nbdctl repo list`.
        repo_name: String,
        /// The new key file, or - for standard output.
        file: PathBuf,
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
        Command::Key { repo_name, file } => save_key(context, repo_name, file),
        Command::Remove { repo_name } => {
            context.client.send(&requests::remove_repository(repo_name))?;
            let name = human::name(repo_name);
            context.out.print_message(&format!("repository {name} removed; its backups stay"))
        }
    }
}

fn save_key(mut context: CommandContext, name: &str, file: &Path) -> Result<(), Failure> {
    let text = context.client.ask(&requests::repository_access(name))?.key.0;
    if is_stream(file) {
        return context.out.print(&text);
    }
    let shown = human::visible(&file.display().to_string());
    if !file.exists() {
        key_file::write(file, &Key::parse(text.as_bytes())?)?;
    } else if !key_file::read(file).is_ok_and(|present| present.to_file() == text) {
        return Err(Failure::new(CONFLICT, format!("{shown} exists: name a new file")));
    }
    context.out.print_message(&format!("{shown} has the key; keep it outside the cluster"))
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
