//! `nbdctl describe-commands`: prints the command lines of `nbdctl` and the services as JSON.
//!
//! `cargo xtask dist` makes man pages from this output, so the program needs no library for them.
//! The format is private to this command and `xtask/src/dist/manual.rs`.

use std::io::Write as _;

use clap::{Arg, Command, ValueEnum as _};
use serde_json::{Value, json};

use crate::commands::program::Service;
use crate::failure::Failure;

pub(crate) fn run() -> Result<(), Failure> {
    let services = Service::value_variants().iter().map(|service| service.command());
    let programs = [crate::command()].into_iter().chain(services).map(|program| {
        let mut program = program.disable_help_subcommand(true);
        // Adds `--help`, and copies global flags into the subcommands.
        program.build();
        command(&mut program)
    });
    Ok(writeln!(std::io::stdout(), "{}", programs.collect::<Value>())?)
}

fn command(described: &mut Command) -> Value {
    let nested = described.get_subcommands_mut().filter(|nested| !nested.is_hide_set());
    let nested: Value = nested.map(command).collect();
    let usage = described.render_usage().to_string();
    let arguments = described.get_arguments().filter(|argument| !argument.is_hide_set());
    let after_help = described.get_after_long_help().or_else(|| described.get_after_help());
    json!({
        "name": described.get_name(),
        "usage": usage.trim_start_matches("Usage: "),
        "about": described.get_about().map(ToString::to_string),
        "long_about": described.get_long_about().map(ToString::to_string),
        "after_help": after_help.map(ToString::to_string),
        "arguments": arguments.map(argument).collect::<Value>(),
        "commands": nested,
    })
}

fn argument(argument: &Arg) -> Value {
    let id = argument.get_id().as_str();
    let value_name = argument.get_value_names().and_then(<[_]>::first).map_or(id, |name| name);
    let defaults = argument.get_default_values().iter().map(|value| value.to_string_lossy());
    let values = argument.get_possible_values();
    let values = values.iter().filter(|value| !value.is_hide_set()).map(|value| {
        json!({ "name": value.get_name(), "help": value.get_help().map(ToString::to_string) })
    });
    json!({
        "id": id,
        "short": argument.get_short(),
        "long": argument.get_long(),
        "value_name": argument.get_action().takes_values().then_some(value_name),
        "required": argument.is_required_set(),
        "help": argument.get_long_help().or_else(|| argument.get_help()).map(ToString::to_string),
        "heading": argument.get_help_heading(),
        "variable": argument.get_env().map(|name| name.to_string_lossy()),
        "defaults": defaults.collect::<Value>(),
        "values": values.collect::<Value>(),
    })
}
