//! `nbdctl token`: creates tokens for the control API. It needs no running cluster.

use std::io::{self, Write as _};
use std::path::PathBuf;

use clap::Subcommand;
use nbd_access::Project;
use nbd_control::{Role, TokenFileError, create_token};

use crate::failure::Failure;

pub(crate) const HELP: &str = "\
Examples:
  nbdctl token create admin ops --file /etc/cinderblock/tokens
  nbdctl token create admin deploy --project shop --file /etc/cinderblock/tokens
  export NBDCTL_TOKEN=$(nbdctl token create reader monitor --file tokens)

A running control API accepts the token within a second. To end a token, delete its line.";

/// Flags of `nbdctl token`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Add a random token to the token file of the control API, and print it.
    #[command(after_help = HELP)]
    Create {
        /// What the token allows.
        role: Role,
        /// The name of the token's owner in the audit log.
        name: String,
        /// Restrict the token to the volumes whose names begin with PROJECT/.
        #[arg(long)]
        project: Option<Project>,
        /// The --token-file of nbd-control. If the file is new, only you can read it.
        #[arg(long, env = "NBD_CONTROL_TOKEN_FILE", value_name = "FILE")]
        file: PathBuf,
    },
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let Command::Create { role, name, project, file } = &args.command;
    nbd_backup::store::refuse_remote(file)?;
    let token = create_token(file, *role, project.as_ref(), name).map_err(|error| match error {
        TokenFileError::Write { .. } => anyhow::Error::from(error).into(),
        _ => Failure::usage(error.to_string()),
    })?;
    Ok(writeln!(io::stdout(), "{token}")?)
}
