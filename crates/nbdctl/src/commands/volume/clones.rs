//! `nbdctl volume rollback` and `flatten`.

use clap::Subcommand;
use nbd_api::{Parent, RollbackVolume, RolledBack};

use super::grow::REPEATED_WITHIN;
use super::key;
use crate::api::requests;
use crate::commands::operation;
use crate::failure::Failure;
use crate::output::{CommandContext, terminal};
use crate::snapshot_name::SnapshotArgs;
use crate::{human, once, shell};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Give a volume the content of one of its snapshots. On a terminal, nbdctl asks for
    /// confirmation.
    #[command(after_help = ROLLBACK_HELP, alias = "revert")]
    Rollback(RollbackArgs),
    /// Copy the data that a volume inherits, so that it no longer needs its parent.
    #[command(after_help = FLATTEN_HELP)]
    Flatten {
        /// The name of the volume.
        name: String,
        /// Return as soon as the copy has begun.
        #[arg(long)]
        no_wait: bool,
        /// Wait until the copy ends, and show the progress. This is the default.
        #[arg(long, conflicts_with = "no_wait")]
        wait: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct RollbackArgs {
    #[command(flatten)]
    target: SnapshotArgs,
    /// Disconnect attached clients, and roll back.
    #[arg(long, short)]
    force: bool,
    /// Take no snapshot of the current content. The rollback cannot be undone.
    #[arg(long)]
    discard_current: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
    /// An idempotency key, unique to this rollback. Repeating the command with the same key
    /// rolls back only once.
    #[arg(long, value_name = "WORD", value_parser = key)]
    key: Option<String>,
}

const ROLLBACK_HELP: &str = "\
Examples:
  nbdctl volume rollback vol1@monday
  nbdctl volume rollback vol1 monday --force --yes     # disconnects its clients

The current content becomes the snapshot before-rollback-TIME, and all other snapshots stay. Without
--force, a volume with attached clients is not changed, and the exit code is 3. If the command gets
no response, repeat it. The volume is rolled back only once.";

const FLATTEN_HELP: &str = "\
Examples:
  nbdctl volume flatten test1
  nbdctl volume flatten test1 --no-wait

Clients can use the volume meanwhile. The copy continues if you interrupt nbdctl. If the replicas
lack the disk space, the exit code is 3.";

pub(super) fn run(mut context: CommandContext, command: Command) -> Result<(), Failure> {
    match command {
        Command::Rollback(args) => args.run(context),
        Command::Flatten { name, no_wait, wait } => {
            let response = context.client.send(&requests::flatten_volume(&name))?;
            operation::report_started(&mut context, &response, wait || !no_wait)
        }
    }
}

impl RollbackArgs {
    pub(crate) fn run(self, context: CommandContext) -> Result<(), Failure> {
        let Self { target, force, discard_current, yes, key } = self;
        let (name, snapshot) = target.names()?;
        let request = RollbackVolume { snapshot: snapshot.to_owned(), force, discard_current };
        terminal::confirm(&rollback_question(name, &request), yes)?;
        rollback(context, name, &request, key.as_deref())
    }
}

fn rollback_question(name: &str, request: &RollbackVolume) -> String {
    let (name, snapshot) = (human::name(name), human::name(&request.snapshot));
    let current = if request.discard_current { "lose" } else { "take a snapshot of" };
    format!("Roll {name} back to {snapshot}, and {current} its current content?")
}

fn rollback(
    mut context: CommandContext,
    name: &str,
    request: &RollbackVolume,
    key: Option<&str>,
) -> Result<(), Failure> {
    let roll_back = |key: Option<&str>| requests::roll_back(name, request, key);
    let response = once::post(&context.client, roll_back, key, REPEATED_WITHIN)?;
    context.out.print_response(&response, |_, done: &RolledBack| {
        let verb = if done.repeated { "was already rolled back" } else { "rolled back" };
        let result =
            format!("{} {verb} to {}\n", human::name(name), human::name(&request.snapshot));
        let Some(saved) = &done.saved_as else { return result };
        format!("{result}To undo it: {}\n", shell::nbdctl("volume rollback", &[name, saved]))
    })
}

/// Names a parent in a list. No snapshot's name has parentheses.
pub(super) fn parent_word(parent: &Parent) -> String {
    let volume = parent.volume.as_deref().unwrap_or("(deleted)");
    human::name(&format!("{volume}@{}", parent.snapshot.as_deref().unwrap_or("(hidden)")))
}

/// Describes a parent for `nbdctl volume show`.
pub(super) fn parent_text(parent: &Parent) -> String {
    let source = match (&parent.volume, &parent.snapshot) {
        (Some(volume), Some(snapshot)) => human::name(&format!("{volume}@{snapshot}")),
        (Some(volume), None) => format!("a hidden snapshot of {}", human::name(volume)),
        (None, _) => "a hidden snapshot of a deleted volume".to_owned(),
    };
    if parent.flattening { format!("{source}; being flattened") } else { source }
}
