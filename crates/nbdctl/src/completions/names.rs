//! Completes the names of volumes, nodes and shards.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use clap::{Arg, Parser as _};
use serde::Deserialize;

use super::typed::{Typed, typed};
use crate::aliases;
use crate::api::{Client, Connection, Extent, Settings, Url};
use crate::failure::{Failure, UNAVAILABLE};
use crate::human;

/// Timeout for the control API. Short, because the user is waiting at the prompt.
const ANSWER_DEADLINE: Duration = Duration::from_millis(500);

/// Maximum number of volumes to offer. A longer list would not be read.
const VOLUMES_MAX: u64 = 1000;

/// The kind of object that an argument names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Volume,
    Node,
    Shard,
}

impl Kind {
    /// Derives the kind from the argument's value name, as in `nbdctl shard add <SHARD> <NODE>`. A
    /// positional `<NAME>` is an existing volume, except in `create`.
    fn of(command: &str, arg: &Arg) -> Option<Self> {
        match arg.get_value_names()?.first()?.as_str() {
            "VOLUME" => Some(Self::Volume),
            "NAME" if arg.is_positional() && command != "create" => Some(Self::Volume),
            "NODE" => Some(Self::Node),
            "SHARD" => Some(Self::Shard),
            _ => None,
        }
    }
}

/// The flags that select the control API.
#[derive(Debug, clap::Parser)]
struct Flags {
    #[command(flatten)]
    connection: Connection,
}

/// The identifying field of a listed volume, node or shard.
#[derive(Debug, Deserialize)]
struct Item {
    name: Option<String>,
    node: Option<String>,
    shard: Option<u32>,
}

/// Completes the last of `words`, which start with the program name. Returns nothing if the control
/// API is unreachable or slow.
pub(super) fn complete(words: &[String]) -> Vec<String> {
    let mut command = crate::command();
    let words = aliases::in_order(&command, words.iter().map(OsString::from).collect());
    let words: Vec<String> = words.into_iter().filter_map(|word| word.into_string().ok()).collect();
    command.build();
    let Some(Typed { command, arg, flag, value, global }) = typed(&command, &words) else {
        return Vec::new();
    };
    let Some(kind) = Kind::of(command, arg) else { return Vec::new() };
    let mut names = Vec::new();
    // Names received before a failure are still useful.
    let _ = ask(kind, value, &global, &mut names);
    // Omit names with control characters or invisible characters.
    names.retain(|name| name.starts_with(value) && human::visible(name) == *name);
    names.into_iter().map(|name| format!("{flag}{name}")).collect()
}

/// Appends the names from the control API to `names`. `flags` are parsed as [`Flags`].
fn ask(kind: Kind, value: &str, flags: &[String], names: &mut Vec<String>) -> Result<(), Failure> {
    let program = "nbdctl".to_owned();
    let flags = Flags::try_parse_from([&program].into_iter().chain(flags));
    let Flags { connection } = flags.map_err(|error| Failure::usage(error.to_string()))?;
    let client = Client::within(ANSWER_DEADLINE, Settings::load(&connection)?);
    let (url, extent) = match kind {
        Kind::Volume => (Url::new("/volumes").with("prefix", value), Extent::First(VOLUMES_MAX)),
        Kind::Node => (Url::new("/nodes"), Extent::Whole),
        Kind::Shard => (Url::new("/shards"), Extent::Whole),
    };
    let name = |item: Item| match kind {
        Kind::Volume => item.name,
        Kind::Node => item.node,
        Kind::Shard => item.shard.map(|shard| shard.to_string()),
    };
    let began = Instant::now();
    client.pages(&url, extent, |items: Vec<Item>| {
        names.extend(items.into_iter().filter_map(name));
        match began.elapsed() < ANSWER_DEADLINE {
            true => Ok(()),
            false => Err(Failure::new(UNAVAILABLE, "listing the names timed out")),
        }
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_say_what_they_name() {
        let mut command = crate::command();
        command.build();
        for (line, kind) in [
            ("volume show", Some(Kind::Volume)),
            ("volume grow", Some(Kind::Volume)),
            ("volume set", Some(Kind::Volume)),
            ("volume trace", Some(Kind::Volume)),
            ("volume rm", Some(Kind::Volume)),
            ("volume create", None),
            ("attach", Some(Kind::Volume)),
            ("export", Some(Kind::Volume)),
            ("import disk.img", Some(Kind::Volume)),
            ("session list --volume", Some(Kind::Volume)),
            ("session end --shard", Some(Kind::Shard)),
            ("shard show", Some(Kind::Shard)),
            ("shard transfer 0", Some(Kind::Node)),
            ("shard add 0", Some(Kind::Node)),
            ("shard remove", Some(Kind::Shard)),
            ("shard replace 0 2", Some(Kind::Node)),
            ("node show", Some(Kind::Node)),
            ("node drain", Some(Kind::Node)),
            ("node cordon", Some(Kind::Node)),
            ("node uncordon", Some(Kind::Node)),
            ("detach", None),
        ] {
            let words = ["nbdctl"].into_iter().chain(line.split(' ')).chain([""]);
            let words: Vec<String> = words.map(str::to_owned).collect();
            let typed = typed(&command, &words).unwrap();
            assert_eq!(Kind::of(typed.command, typed.arg), kind, "{line}");
        }
    }
}
