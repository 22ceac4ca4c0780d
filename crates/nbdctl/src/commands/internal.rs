//! The commands that only programs call. They have their own parser, because clap offers even
//! hidden commands after a typo and in completions.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Parser, Subcommand as _};

use super::{child, completions, describe, mount, repo};
use crate::failure::Failure;

#[derive(Debug, Parser)]
#[command(name = "nbdctl")]
pub(crate) enum Command {
    /// Print the names that complete the last word of a command line.
    CompleteNames(completions::NamesArgs),
    /// Execute a program that is killed when its parent exits.
    RunChild(child::Args),
    /// Print all command lines as JSON, for the man pages.
    DescribeCommands,
    /// Mount the volume that a file of `mount --at-boot` describes. Waits for the cluster.
    StartMount { file: PathBuf },
    /// Undo `start-mount`.
    StopMount { file: PathBuf },
    /// Serve a backup on the socket that is standard input, for `repo mount`.
    ServeBackup(repo::mount::server::Source),
}

impl Command {
    /// Whether `words`, which start with the program name, call one of these commands.
    pub(crate) fn is_called(words: &[OsString]) -> bool {
        words.get(1).and_then(|word| word.to_str()).is_some_and(Self::has_subcommand)
    }

    pub(crate) fn run(self) -> Result<(), Failure> {
        match self {
            Self::CompleteNames(args) => completions::complete_names(&args),
            Self::RunChild(args) => child::run(args)?,
            Self::DescribeCommands => describe::run()?,
            Self::StartMount { file } => mount::boot::start(&file)?,
            Self::StopMount { file } => mount::boot::stop(&file)?,
            Self::ServeBackup(source) => repo::mount::server::run(&source)?,
        }
        Ok(())
    }
}
