//! `nbdctl token`: the tokens of the control API, in the cluster or in a file.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use nbd_access::Project;
use nbd_api::access::{CreateToken, ListedToken, NewToken, TokenRole};
use nbd_control::{Role, TokenFileError, create_token};

use crate::api::{ApiFlags, ListScope, is_enrolled, requests};
use crate::commands::shard::optional;
use crate::failure::Failure;
use crate::output::{Column, CommandContext, print_warnings};
use crate::{human, revocation, shell};

pub(crate) const HELP: &str = "\
Examples:
  nbdctl token create admin me
  nbdctl token create admin deploy --project shop
  export NBDCTL_TOKEN=$(nbdctl token create reader monitor)
  nbdctl token list
  nbdctl token rm deploy
  nbdctl token create admin ops --file /etc/cinderblock/tokens

A cluster from `nbdctl init` stores its tokens, and every control API accepts them. Other clusters
need --file. To end a token of a file, delete its line.";

/// Flags of `nbdctl token`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a random token, and print it.
    #[command(after_help = HELP)]
    Create {
        /// What the token allows.
        role: Role,
        /// The name of the token's owner in the audit log.
        name: String,
        /// Restrict the token to the volumes whose names begin with PROJECT/.
        #[arg(long)]
        project: Option<Project>,
        /// Add the token to this --token-file of nbd-control, and not to the cluster. If the file
        /// is new, only you can read it.
        #[arg(long, env = "NBD_CONTROL_TOKEN_FILE", value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// List the tokens that the cluster stores, without their secrets.
    #[command(after_help = HELP, alias = "ls")]
    List,
    /// Remove a token from the cluster, and wait until all running control APIs refuse it.
    #[command(after_help = HELP, aliases = ["remove", "delete", "revoke"])]
    Rm {
        /// A name from `nbdctl token list`.
        #[arg(value_name = "OWNER")]
        name: String,
    },
}

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    match args.command {
        Command::Create { role, name, project, file: Some(file) } => match api_flags.first_set() {
            None => add_to_file(&file, role, project.as_ref(), &name),
            Some(flag) => Err(Failure::usage(format!(
                "with --file, this command does not use the control API; remove {flag}"
            ))),
        },
        Command::Create { role, name, project, file: None } => {
            let role = match role {
                Role::Reader => TokenRole::Reader,
                Role::Admin => TokenRole::Admin,
            };
            let project = project.as_ref().map(Project::to_string);
            create(CommandContext::new(api_flags)?, &CreateToken { name, role, project })
        }
        Command::List => list(CommandContext::new(api_flags)?),
        Command::Rm { name } => remove(CommandContext::new(api_flags)?, &name),
    }
}

fn create(mut context: CommandContext, token: &CreateToken) -> Result<(), Failure> {
    let text = |_: &_, new: &NewToken| human::visible(&new.token.0) + "\n";
    context.show(&requests::create_token(token), text).map_err(|failure| {
        match context.client.settings().tls.as_deref().is_some_and(is_enrolled) {
            false => failure.hint("--file FILE adds the token to the token file of a control API"),
            true => failure,
        }
    })
}

fn list(mut context: CommandContext) -> Result<(), Failure> {
    let mut columns = Vec::from(["NAME", "ROLE", "PROJECT"].map(Column::left));
    columns.push(Column::right("AGE"));
    context.list(
        &requests::list_tokens(),
        ListScope::Unpaged,
        columns,
        |out, token: &ListedToken| {
            vec![
                human::visible(&token.name).into(),
                token.role.as_str().into(),
                optional(token.project.as_deref()),
                human::age(out.now, token.created_at).into(),
            ]
        },
    )
}

fn remove(mut context: CommandContext, name: &str) -> Result<(), Failure> {
    // Asked first, because callers may remove their own token.
    let issued = context.client.ask(&requests::list_certificates());
    let reply = revocation::send(&context.client, &requests::delete_token(name))?;
    let mut certificates = issued.iter().flat_map(|it| &it.certificates);
    if certificates.any(|it| {
        it.name == name
            && it.revoked_at.is_none()
            && it.expires_at > context.out.now
            && matches!(it.role.as_str(), "admin" | "client")
    }) {
        print_warnings(&[format!(
            "the certificate {} still attaches volumes; to end that access, run `{}`",
            human::name(name),
            shell::nbdctl("ca revoke", &[name])
        )]);
    }
    context.out.print_response(&reply, |_, _| format!("token {} removed\n", human::name(name)))
}

fn add_to_file(
    file: &Path,
    role: Role,
    project: Option<&Project>,
    name: &str,
) -> Result<(), Failure> {
    nbd_backup::store::refuse_remote(file)?;
    let token = create_token(file, role, project, name).map_err(|error| match error {
        TokenFileError::Write { .. } => anyhow::Error::from(error).into(),
        _ => Failure::usage(error.to_string()),
    })?;
    Ok(writeln!(io::stdout(), "{token}")?)
}
