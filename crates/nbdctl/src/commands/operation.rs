//! `nbdctl operation`: shows, watches and cancels long-running operations.

use clap::Subcommand;
use nbd_api::{Operation, OperationState};
use nbd_service::exit::USAGE;
use nbd_service::stderr;

use crate::api::{ApiFlags, ApiResponse, ListScope, Reply, WatchEvent, requests};
use crate::failure::{FAILED, Failure};
use crate::output::{Cell, Column, CommandContext, Output, ProgressLine, Style, progress_counts};
use crate::{human, shell};

/// Flags of `nbdctl operation`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the running operations.
    #[command(alias = "ls")]
    #[command(after_help = "Example:\n  nbdctl operation list")]
    List,
    /// Show the state of an operation.
    #[command(aliases = ["inspect", "info", "describe"])]
    #[command(after_help = "Example:\n  nbdctl operation show replace-0-2-4")]
    Show {
        /// The id of the operation.
        id: String,
    },
    /// List operations, or show one.
    #[command(hide = true)]
    Get {
        /// The id of the operation.
        id: Option<String>,
    },
    /// Show the progress of an operation until it ends. With --output json, each change is one
    /// line.
    #[command(after_help = "Example:\n  nbdctl operation watch replace-0-2-4\n\n\
                            If the operation is cancelled or fails, the exit code is 1.")]
    Watch {
        /// The id of the operation.
        id: String,
    },
    /// Cancel an operation.
    #[command(after_help = "Example:\n  nbdctl operation cancel drain-nbd-1-1\n\n\
                            If the operation cannot be cancelled, the exit code is 3.")]
    Cancel {
        /// The id of the operation.
        id: String,
    },
}

pub(crate) const HELP: &str = "\
Examples:
  nbdctl operation list
  nbdctl operation watch resync-0-3
  nbdctl operation cancel drain-nbd-1-1";

pub(crate) fn run(args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let mut context = CommandContext::new(api_flags)?;
    match args.command {
        Command::List | Command::Get { id: None } => list(context),
        Command::Show { id } | Command::Get { id: Some(id) } => {
            context.show(&requests::operation(&id), details)
        }
        Command::Watch { id } => {
            let json = context.out.is_json();
            watch(&mut context, &id, if json { Shown::JsonLines } else { Shown::Progress })
        }
        Command::Cancel { id } => cancel(context, &id),
    }
}

pub(crate) fn cancel(mut context: CommandContext, id: &str) -> Result<(), Failure> {
    let response = context.client.send(&requests::cancel_operation(id))?;
    context.out.print_response(&response, |_, operation: &Operation| line(operation))
}

fn list(mut context: CommandContext) -> Result<(), Failure> {
    let columns = || {
        vec![
            Column::left("OPERATION"),
            Column::left("STATE"),
            Column::left("PROGRESS"),
            Column::left("MESSAGE"),
        ]
    };
    let row = |_: &Output, operation: &Operation| -> Vec<Cell> {
        let progress = operation.progress.as_ref().map(progress_counts);
        vec![
            human::visible(&operation.id).into(),
            state(operation.state),
            progress.map_or_else(Cell::none, Cell::from),
            human::visible(&operation.message).into(),
        ]
    };
    match context.list(&requests::operations_with_backups(), ListScope::Unpaged, columns(), row) {
        // An older control API refuses the parameter.
        Err(failure) if failure.code() == USAGE => {
            context.list(&requests::operations(), ListScope::Unpaged, columns(), row)
        }
        listed => listed,
    }
}

fn state(state: OperationState) -> Cell {
    match state {
        OperationState::Running => "running".into(),
        OperationState::Done => Cell::new("done", Style::Good),
        OperationState::Ended => Cell::new("ended", Style::Warn),
    }
}

fn details(out: &Output, operation: &Operation) -> String {
    let Operation { id, message, shard, node, progress, cancellable, .. } = operation;
    let shard = shard.map(|shard| Cell::number(shard.into()));
    let node = node.as_ref().map(|node| human::visible(node).into());
    let progress = progress.as_ref().map(|progress| progress_counts(progress).into());
    out.details(&[
        ("Operation", vec![human::visible(id).into()]),
        ("State", vec![state(operation.state)]),
        ("Message", vec![human::visible(message).into()]),
        ("Shard", shard.into_iter().collect()),
        ("Node", node.into_iter().collect()),
        ("Progress", progress.into_iter().collect()),
        ("Cancellable", vec![if *cancellable { "yes" } else { "no" }.into()]),
    ])
}

fn line(operation: &Operation) -> String {
    let (id, message) = (human::visible(&operation.id), human::visible(&operation.message));
    format!("{id} {}: {message}\n", state(operation.state).text)
}

/// Prints an operation that has just started. With `wait`, watches the operation until it ends.
pub(crate) fn report_started(
    context: &mut CommandContext,
    response: &Reply<Operation>,
    wait: bool,
) -> Result<(), Failure> {
    if wait {
        return watch(context, &response.value()?.id, Shown::Progress);
    }
    context.out.print_response(response, |_, operation: &Operation| {
        let result = line(operation);
        if operation.state != OperationState::Running {
            return result;
        }
        format!("{result}To watch it: {}\n", shell::nbdctl("operation watch", &[&operation.id]))
    })
}

/// What a command shows of an operation that it watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shown {
    Result,
    /// The progress, and then the result.
    Progress,
    /// Each change as a line of JSON.
    JsonLines,
}

/// Waits for the end of an operation.
pub(crate) fn watch(context: &mut CommandContext, id: &str, shown: Shown) -> Result<(), Failure> {
    let json_lines = shown == Shown::JsonLines;
    let CommandContext { client, out } = context;
    let mut progress = (!json_lines).then(ProgressLine::new);
    let mut last = String::new();
    let operation = client.watch(id, &mut |event| {
        match (event, &mut progress) {
            (WatchEvent::Changed(operation, _), Some(progress))
                if operation.state == OperationState::Running && shown == Shown::Progress =>
            {
                progress.show(operation);
            }
            (WatchEvent::Changed(_, json), Some(_)) => json.clone_into(&mut last),
            (WatchEvent::Changed(_, json), None) => out.print(&format!("{json}\n"))?,
            (WatchEvent::Unknown(failure), Some(progress)) => {
                progress.print_line(&format!("{}: {failure}; still watching", human::visible(id)));
            }
            (WatchEvent::Unknown(failure), None) => {
                stderr::print_line(&format!("{}: {failure}; still watching", human::visible(id)));
            }
        }
        Ok(())
    })?;
    drop(progress);
    if !json_lines {
        let response = Reply::from(ApiResponse { status: 200, text: last });
        out.print_response(&response, |_, operation: &Operation| line(operation))?;
    }
    match operation.state {
        OperationState::Ended => Err(Failure::silent(FAILED)),
        OperationState::Running | OperationState::Done => Ok(()),
    }
}
