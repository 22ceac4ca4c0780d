//! Accepts the argument order of other tools. `kubectl get volumes` puts the kind of object last,
//! and `rbd ls` omits it.

use std::ffi::{OsStr, OsString};

use nbd_model::Period;

use crate::failure::Failure;
use crate::shell;

/// A command, verbs that other tools have below it, and the command that replaces both words.
const TOP_LEVEL: [(&str, &[&str], &str); 14] = [
    ("volume", &["attach", "map"], "attach"),
    ("volume", &["detach", "unmap"], "detach"),
    ("volume", &["mount"], "mount"),
    ("volume", &["umount", "unmount"], "umount"),
    ("snapshot", &["mount"], "mount"),
    ("volume", &["export"], "export"),
    ("volume", &["import"], "import"),
    ("volume", &["snapshot", "snap"], "snapshot"),
    ("snapshot", &["attach", "map"], "attach"),
    ("snapshot", &["export"], "export"),
    ("devices", &["attach", "map"], "attach"),
    ("devices", &["detach", "unmap"], "detach"),
    ("devices", &LISTING, "devices"),
    ("cluster", &["status", "health", "info", "show"], "health"),
];

/// Verbs that apply to only one kind of object, so the kind may be omitted.
const SINGLE_KIND_VERBS: [(&str, &str); 6] = [
    ("drain", "node"),
    ("ok-to-stop", "node"),
    ("cordon", "node"),
    ("uncordon", "node"),
    ("cancel", "operation"),
    ("end", "session"),
];

/// The kinds of object.
const KINDS: [&str; 6] = ["volume", "snapshot", "session", "shard", "node", "operation"];

/// Verbs that need no name after the kind.
const LISTING: [&str; 3] = ["list", "ls", "get"];

/// Moves the kind before the verb, and rewrites `--format` and the `--quiet` of lists to
/// `--output`. `words` starts with the program name.
pub(crate) fn normalize(command: &clap::Command, mut words: Vec<OsString>) -> Vec<OsString> {
    let start = words.len().min(1);
    let end = start + global_option_words(command, &words[start..]);
    let options: Vec<OsString> = words.drain(start..end).collect();
    let mut words = normalize_command(command, words);
    words.splice(start..start, options);
    words
}

/// Refuses verbs whose meaning differs between other tools, and prints what to type instead.
pub(crate) fn refuse_ambiguous(command: &clap::Command, words: &[OsString]) -> Result<(), Failure> {
    let words = words.get(1..).unwrap_or_default();
    let options = ["--repo", "--at", "--help", "-h"];
    let means_backup =
        words.iter().any(|word| options.iter().any(|it| word.to_string_lossy().starts_with(it)));
    let words = words[global_option_words(command, words)..].iter().map_while(|it| it.to_str());
    let words: Vec<&str> = words.take_while(|word| !word.starts_with('-')).collect();
    if matches!(words[..], [kind, "add" | "create", ..] if is_one_of(command, kind, &["node"])) {
        return Err(Failure::usage("a node is added on its own machine")
            .hint("run `nbdctl invite machine` here, and its `nbdctl join` line on the new machine")
            .hint("without invitations, start `nbd-replica --join` there; see GROWTH.md"));
    }
    let has_kind = words.first().is_some_and(|it| is_one_of(command, it, &["volume", "snapshot"]));
    let Some((&verb, names)) = words[usize::from(has_kind)..].split_first() else { return Ok(()) };
    let name = |index: usize, default| names.get(index).copied().unwrap_or(default);
    let clone = |source: &str, new: &str| {
        format!("`{}` makes a new volume", shell::nbdctl("volume clone", &[source, new]))
    };
    let failure = Failure::usage(format!("`{verb}` has several meanings; choose a command"));
    match verb {
        "cp" | "copy" => Err(failure
            .hint(clone(name(0, "VOLUME"), name(1, "NEW")))
            .hint("`nbdctl export` copies a volume to a file, and `nbdctl import` the other way")),
        "restore" if has_kind && !(means_backup && is_one_of(command, words[0], &["volume"])) => {
            let (snapshot, new) = match name(0, "VOLUME") {
                full if full.contains('@') => (full.to_owned(), name(1, "NEW")),
                volume => (format!("{volume}@{}", name(1, "SNAPSHOT")), name(2, "NEW")),
            };
            let rollback = shell::nbdctl("volume rollback", &[&snapshot]);
            Err(failure
                .hint(format!("`{rollback}` replaces the content of the volume"))
                .hint(clone(&snapshot, new))
                .hint("`nbdctl volume restore VOLUME --repo NAME` restores the backup of a job")
                .hint("`nbdctl restore DIR` reads a backup"))
        }
        _ => Ok(()),
    }
}

/// The number of words at the start of `words` that are global options or their values.
fn global_option_words(command: &clap::Command, words: &[OsString]) -> usize {
    let mut count = 0;
    while let Some(word) = words.get(count).and_then(|word| word.to_str()) {
        let name = word.split_once('=').map_or(word, |(name, _)| name);
        let is_named = |option: &&clap::Arg| {
            option.get_long().is_some_and(|long| name == format!("--{long}"))
                || option.get_short().is_some_and(|short| name == format!("-{short}"))
        };
        let Some(option) = command.get_arguments().find(is_named) else { break };
        count += if option.get_action().takes_values() && name == word { 2 } else { 1 };
    }
    count.min(words.len())
}

/// Like [`normalize`], for a line without global options before the command.
fn normalize_command(command: &clap::Command, mut words: Vec<OsString>) -> Vec<OsString> {
    if let Some(word) = words.get_mut(1).filter(|word| *word == "version") {
        *word = "--version".into();
    }
    if words.get(1).is_some_and(|word| word == "service") {
        crate::commands::program::separate_flags(&mut words);
        return words;
    }
    let mut words = kind_first(command, words);
    lift_verb(command, &mut words);
    join_rules(command, &mut words);
    let mut words = repository_removal(command, words);
    // For `import` and `export`, `--format` is the image format. Before the command, it always
    // means the output format.
    let first = words.get(1).and_then(|word| word.to_str()).unwrap_or_default();
    let prints =
        is_kind(command, first) || is_one_of(command, first, &["health", "top", "devices", "job"]);
    let count = if prints { words.len() } else { 2 };
    let verb = words.get(2).and_then(|word| word.to_str()).unwrap_or_default();
    let lists = prints && LISTING.contains(&verb);
    // Words after `--` are not options.
    for word in words.iter_mut().take(count).take_while(|word| *word != "--") {
        if lists && matches!(word.to_str(), Some("-q" | "--quiet")) {
            *word = "--output=name".into();
        }
        match word.to_str().and_then(|word| word.strip_prefix("--format")) {
            Some("") => *word = "--output".into(),
            Some(value) if value.starts_with('=') => *word = format!("--output{value}").into(),
            _ => {}
        }
    }
    words
}

fn kind_first(command: &clap::Command, mut words: Vec<OsString>) -> Vec<OsString> {
    let word = |index: usize| words.get(index).and_then(|word| word.to_str()).unwrap_or_default();
    let verb = word(1);
    if command.find_subcommand(verb).is_some() {
        return words;
    }
    let own = SINGLE_KIND_VERBS.iter().find(|(own, _)| *own == verb).map(|(_, kind)| *kind);
    let volume_verb = || command.find_subcommand("volume")?.find_subcommand(verb);
    let Some(kind) = own.or_else(|| volume_verb().map(|_| "volume")) else {
        return words;
    };
    // `vol` is an alias of the kind `volume`. In `rm vol`, no name follows, so `vol` is the name.
    let names_kind = is_kind(command, word(2)) && (words.len() > 3 || LISTING.contains(&verb));
    match names_kind {
        true => words.swap(1, 2),
        false => words.insert(1, kind.into()),
    }
    words
}

/// Turns `volume export` into `export`.
fn lift_verb(command: &clap::Command, words: &mut Vec<OsString>) {
    let word = |index: usize| words.get(index).and_then(|word| word.to_str()).unwrap_or_default();
    let found = TOP_LEVEL
        .iter()
        .find(|(kind, verbs, _)| is_one_of(command, word(1), &[kind]) && verbs.contains(&word(2)));
    if let Some((_, _, replacement)) = found {
        words.splice(1..3, [OsString::from(replacement)]);
    }
}

/// Turns `repo rm NAME` into `repo remove NAME`. With a volume, `repo rm` means `repo forget`.
fn repository_removal(command: &clap::Command, words: Vec<OsString>) -> Vec<OsString> {
    let word = |index: usize| words.get(index).and_then(|word| word.to_str()).unwrap_or_default();
    if !is_one_of(command, word(1), &["repo"]) || word(2) != "rm" {
        return words;
    }
    let mut removal = words.clone();
    removal[2] = "remove".into();
    if command.clone().try_get_matches_from(&removal).is_ok() { removal } else { words }
}

/// Joins the rules of a schedule that was typed without quotes. An option with several values would
/// also take the name of the volume.
fn join_rules(command: &clap::Command, words: &mut Vec<OsString>) {
    let word = |index: usize| words.get(index).and_then(|word| word.to_str()).unwrap_or_default();
    let mut options = (0..words.len()).take_while(|at| word(*at) != "--");
    let Some(flag) = options.find(|at| word(*at).split('=').next() == Some("--snapshots")) else {
        return;
    };
    let continues = |at: &usize| {
        let (name, _) = word(*at).split_once([':', '=']).unwrap_or_default();
        Period::ALL.iter().any(|period| period.name().eq_ignore_ascii_case(name))
            || word(at - 1).ends_with(':')
    };
    let first = flag + usize::from(word(flag) == "--snapshots");
    let Some(last) = (first + 1..words.len()).take_while(continues).last() else { return };
    // The name of an existing volume can look like a rule.
    let is_set = matches!(word(2), "set" | "update");
    if is_set && command.clone().try_get_matches_from(&*words).is_ok() {
        return;
    }
    let joined = words[first..=last].join(OsStr::new(" "));
    words.splice(first..=last, [joined]);
}

fn is_kind(command: &clap::Command, word: &str) -> bool {
    is_one_of(command, word, &KINDS)
}

/// Whether `word` is the name or an alias of one of these commands.
fn is_one_of(command: &clap::Command, word: &str, names: &[&str]) -> bool {
    command.find_subcommand(word).is_some_and(|found| names.contains(&found.get_name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_comes_first() {
        let command = crate::command();
        for (given, expected) in [
            ("volume list", "volume list"),
            ("ls", "volume ls"),
            ("rm vol1", "volume rm vol1"),
            ("rm vol", "volume rm vol"),
            ("get snapshots vol1 -q", "snapshots get vol1 --output=name"),
            ("get nodes", "nodes get"),
            ("delete volume vol1 vol2", "volume delete vol1 vol2"),
            ("drain nbd-1-1 --wait", "node drain nbd-1-1 --wait"),
            ("cordon node nbd-1-1", "node cordon nbd-1-1"),
            ("end session abc", "session end abc"),
            ("cancel add-0-4", "operation cancel add-0-4"),
            ("health", "health"),
            ("restore dir db", "restore dir db"),
            ("repo rm offsite", "repo remove offsite"),
            ("repo rm dir db --all", "repo rm dir db --all"),
            ("cluster status --format json", "health --output json"),
            ("device list --format json", "devices --output json"),
            ("vol export a b --format raw", "export a b --format raw"),
            ("volume rm export", "volume rm export"),
            ("set --snapshots daily:1 daily:2", "volume set --snapshots daily:1 daily:2"),
            ("ls --format json", "volume ls --output json"),
            ("ls -q", "volume ls --output=name"),
            ("session list --quiet", "session list --output=name"),
            ("rm -q vol1", "volume rm -q vol1"),
            ("import get vol1 -q", "import get vol1 -q"),
            ("--format=json health", "--output=json health"),
            ("status --format json", "status --output json"),
            ("volume rm -- --format", "volume rm -- --format"),
            ("export vol1 vol1.img --format qcow2", "export vol1 vol1.img --format qcow2"),
            ("--format=json export a b --format raw", "--output=json export a b --format raw"),
            ("-o json get nodes", "-o json nodes get"),
            ("--server=a:1 --json ls", "--server=a:1 --json volume ls"),
            ("--config ls volume ls --format json", "--config ls volume ls --output json"),
            ("service nbd-lb --name nbd-lb -h", "service -- nbd-lb --name nbd-lb -h"),
            ("service -- nbd-lb -h", "service -- nbd-lb -h"),
            ("service --help", "service --help"),
            ("--server", "--server"),
            ("version", "--version"),
            ("--help", "--help"),
            ("", ""),
        ] {
            let words = ["nbdctl"].into_iter().chain(given.split_whitespace());
            let found = normalize(&command, words.map(OsString::from).collect());
            let expected: Vec<&str> =
                ["nbdctl"].into_iter().chain(expected.split_whitespace()).collect();
            assert_eq!(found, expected, "{given}");
        }
    }

    #[test]
    fn node_add_names_the_commands_that_add_a_node() {
        let words = ["nbdctl", "node", "add", "d"].map(OsString::from);
        let failure = refuse_ambiguous(&crate::command(), &words).unwrap_err();
        assert!(failure.lines().any(|line| line.contains("nbdctl invite machine")));
    }
}
