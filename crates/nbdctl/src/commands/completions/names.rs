//! Completes the names of volumes, snapshots, nodes and shards.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use clap::{Arg, Parser as _};
use serde::Deserialize;

use super::typed::{CursorWord, typed};
use crate::api::{ApiFlags, Client, List, ListScope, Settings, requests};
use crate::commands::aliases;
use crate::failure::{Failure, UNAVAILABLE};
use crate::human;

/// Timeout for the control API. Short, because the user is waiting at the prompt.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of volumes to offer. A longer list would not be read.
const VOLUMES_MAX: u64 = 1000;

/// The kind of object that an argument names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ObjectKind {
    Volume,
    /// `VOLUME@NAME`.
    Snapshot,
    Node,
    Shard,
}

impl ObjectKind {
    /// Derives the kind from the argument's value name, as in `nbdctl shard add <SHARD> <NODE>`. A
    /// positional `<NAME>` is an existing volume, except in `create`.
    fn of(command: &str, arg: &Arg) -> Option<Self> {
        match arg.get_value_names()?.first()?.as_str() {
            "VOLUME" => Some(Self::Volume),
            "NAME" if arg.is_positional() && command != "create" => Some(Self::Volume),
            "VOLUME@NAME" => Some(Self::Snapshot),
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
    api_flags: ApiFlags,
}

/// The identifying field of a listed volume, snapshot, node or shard.
#[derive(Debug, Deserialize)]
struct Item {
    name: Option<String>,
    export: Option<String>,
    node: Option<String>,
    shard: Option<u32>,
}

/// Completes the last of `words`, which start with the program name. Returns nothing if the control
/// API is unreachable or slow.
pub(super) fn complete(words: &[String]) -> Vec<String> {
    let mut command = crate::command();
    let words = aliases::normalize(&command, words.iter().map(OsString::from).collect());
    let words: Vec<String> = words.into_iter().filter_map(|word| word.into_string().ok()).collect();
    command.build();
    let Some(CursorWord { command, arg, flag, value, global }) = typed(&command, &words) else {
        return Vec::new();
    };
    let Some(kind) = ObjectKind::of(command, arg) else { return Vec::new() };
    // These commands also take a snapshot in place of a volume.
    let takes_snapshot =
        matches!(command, "attach" | "mount" | "export" | "clone") && value.contains('@');
    let mut names = Vec::new();
    // Names received before a failure are still useful.
    let _ = fetch_names(kind, value, &global, &mut names);
    if takes_snapshot && names.is_empty() {
        let _ = fetch_names(ObjectKind::Snapshot, value, &global, &mut names);
    }
    // Omit names with control characters or invisible characters.
    names.retain(|name| name.starts_with(value) && human::visible(name) == *name);
    names.into_iter().map(|name| format!("{flag}{name}")).collect()
}

/// Appends the names from the control API to `names`. `flags` are parsed as [`Flags`].
fn fetch_names(
    kind: ObjectKind,
    value: &str,
    flags: &[String],
    names: &mut Vec<String>,
) -> Result<(), Failure> {
    let program = "nbdctl".to_owned();
    let flags = Flags::try_parse_from([&program].into_iter().chain(flags));
    let Flags { api_flags } = flags.map_err(|error| Failure::usage(error.to_string()))?;
    let client = Client::with_timeout(RESPONSE_TIMEOUT, Settings::load(&api_flags)?);
    let (list, scope): (List<Item>, _) = match kind {
        ObjectKind::Volume => {
            (requests::volumes().with_prefix(Some(value)).read_as(), ListScope::First(VOLUMES_MAX))
        }
        ObjectKind::Snapshot => {
            let volume = value.rsplit_once('@').map(|(volume, _)| volume);
            (requests::snapshots(volume).read_as(), ListScope::All)
        }
        ObjectKind::Node => (requests::nodes().read_as(), ListScope::Unpaged),
        ObjectKind::Shard => (requests::shards().read_as(), ListScope::Unpaged),
    };
    let name = |item: Item| match kind {
        ObjectKind::Volume => item.name,
        ObjectKind::Snapshot => item.export,
        ObjectKind::Node => item.node,
        ObjectKind::Shard => item.shard.map(|shard| shard.to_string()),
    };
    let started_at = Instant::now();
    client.pages(list.url(), scope, |items: Vec<Item>| {
        names.extend(items.into_iter().filter_map(name));
        match started_at.elapsed() < RESPONSE_TIMEOUT {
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
    fn arguments_map_to_object_kinds() {
        let mut command = crate::command();
        command.build();
        for (line, kind) in [
            ("volume show", Some(ObjectKind::Volume)),
            ("volume grow", Some(ObjectKind::Volume)),
            ("volume set", Some(ObjectKind::Volume)),
            ("volume trace", Some(ObjectKind::Volume)),
            ("volume rm", Some(ObjectKind::Volume)),
            ("volume create", None),
            ("snapshot create", Some(ObjectKind::Volume)),
            ("snapshot create vol1", None),
            ("snapshot list", Some(ObjectKind::Volume)),
            ("snapshot show", Some(ObjectKind::Snapshot)),
            ("snapshot rm a@b", Some(ObjectKind::Snapshot)),
            ("attach", Some(ObjectKind::Volume)),
            ("export", Some(ObjectKind::Volume)),
            ("import disk.img", Some(ObjectKind::Volume)),
            ("session list --volume", Some(ObjectKind::Volume)),
            ("session end --shard", Some(ObjectKind::Shard)),
            ("shard show", Some(ObjectKind::Shard)),
            ("shard transfer 0", Some(ObjectKind::Node)),
            ("shard add 0", Some(ObjectKind::Node)),
            ("shard remove", Some(ObjectKind::Shard)),
            ("shard replace 0 2", Some(ObjectKind::Node)),
            ("node show", Some(ObjectKind::Node)),
            ("node drain", Some(ObjectKind::Node)),
            ("node cordon", Some(ObjectKind::Node)),
            ("node uncordon", Some(ObjectKind::Node)),
            ("detach", None),
        ] {
            let words = ["nbdctl"].into_iter().chain(line.split(' ')).chain([""]);
            let words: Vec<String> = words.map(str::to_owned).collect();
            let typed = typed(&command, &words).unwrap();
            assert_eq!(ObjectKind::of(typed.command, typed.arg), kind, "{line}");
        }
    }
}
