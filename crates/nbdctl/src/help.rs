//! The layout of `--help`. Man pages and completions do not use it, so they have all flags.

use std::fmt::Write as _;

use clap::{Arg, Command, CommandFactory as _};
use nbd_replica::Tuning;

/// The commands by task, with the daily ones first.
const GROUPS: [(&str, &[&str]); 9] = [
    ("Manage volumes", &["volume", "snapshot", "session", "import", "export"]),
    (
        "Use volumes on this machine",
        &["mount", "umount", "attach", "detach", "devices", "qemu-disk", "qemu-migrate"],
    ),
    ("Watch the cluster", &["health", "top", "df", "events", "notify"]),
    ("Back up and restore", &["backup", "restore", "job", "repo", "mirror"]),
    ("Set up a cluster", &["up", "init", "invite", "join", "leave"]),
    ("Maintain the cluster", &["cluster", "node", "disk", "shard", "balancer", "operation"]),
    ("Control access", &["project", "token", "ca", "tls"]),
    ("In an emergency", &["support-bundle", "replica", "recover"]),
    ("Services and tools", &["service", "balance", "probe", "completions"]),
];

/// Groups the commands of the first page, and hides the flags that another page explains.
pub(crate) fn arrange(root: Command) -> Command {
    let common = root.get_arguments().filter(|flag| flag.is_global_set() && !flag.is_hide_set());
    let common: Vec<Arg> = common.cloned().collect();
    let template = first_page(&root);
    root.help_template(template)
        .mut_subcommands(|command| abridge(command, &common))
        .mut_subcommand("up", |up| {
            let tuning = Tuning::command();
            up.mut_args(|flag| if find(&tuning, &flag).is_some() { flag.hide(true) } else { flag })
        })
}

/// A template for clap, which has no headings for subcommands.
fn first_page(root: &Command) -> String {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let width = root.get_subcommands().map(|it| it.get_name().len()).max().unwrap_or(0);
    let mut page = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        let _ = writeln!(page, "\n{header}{title}:{header:#}");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let (name, about) =
                (command.get_name(), command.get_about().cloned().unwrap_or_default());
            let _ = writeln!(page, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }
    page += "\nNew here? Try `nbdctl up`. `nbdctl COMMAND --help` shows examples.\n";
    let _ = writeln!(page, "\n{header}Common options:{header:#}");
    page + "{options}{after-help}"
}

/// Replaces the descriptions of the `common` flags by their names, also in all subcommands.
fn abridge(mut command: Command, common: &[Arg]) -> Command {
    let mut used = Vec::new();
    for flag in common {
        // A command can hide a common flag, or have another flag of the same name.
        let is_shown = |own: &Arg| !own.is_hide_set() && own.get_help() == flag.get_help();
        command = match find(&command, flag).map(is_shown) {
            None => command.arg(flag.clone().hide(true)),
            Some(true) => command.mut_arg(flag.get_id().as_str(), |own| own.hide(true)),
            Some(false) => continue,
        };
        used.push(flag.clone());
    }
    let names = Vec::from_iter(used.iter().filter_map(Arg::get_long).map(|it| format!("--{it}")));
    if !names.is_empty() {
        let (names, rest) =
            (names.join(", "), command.get_after_help().cloned().unwrap_or_default());
        command = command
            .after_help(format!("Common options (see `nbdctl --help`):\n  {names}\n\n{rest}"));
    }
    command.mut_subcommands(|nested| abridge(nested, &used))
}

fn find<'a>(command: &'a Command, flag: &Arg) -> Option<&'a Arg> {
    command.get_arguments().find(|own| own.get_id() == flag.get_id())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::commands::aliases;

    fn shown(command: &Command) -> impl Iterator<Item = &Command> {
        command.get_subcommands().filter(|nested| !nested.is_hide_set())
    }

    /// The words of the first call of `nbdctl` in a line for a shell.
    fn words(line: &str) -> Option<Vec<OsString>> {
        let call = line[line.find("nbdctl ")?..].split(['|', '<', '>', '&', '#', ')']).next()?;
        let parts = call.split('\'').zip([false, true].into_iter().cycle());
        let words =
            parts.flat_map(
                |(part, is_quoted)| {
                    if is_quoted { vec![part] } else { part.split_whitespace().collect() }
                },
            );
        Some(words.map(OsString::from).collect())
    }

    #[test]
    fn each_command_is_in_one_group_and_fits_80_columns() {
        let root = crate::command();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        let mut all = Vec::from_iter(shown(&root).map(Command::get_name));
        grouped.sort_unstable();
        all.sort_unstable();
        assert_eq!(grouped, all);
        for line in clap::builder::StyledStr::from(first_page(&root)).to_string().lines() {
            assert!(line.len() <= 80, "{line}");
        }
    }

    #[test]
    fn each_command_has_an_example_and_all_examples_parse() {
        let (root, mut parser) = (crate::command(), arrange(crate::command()));
        parser.clone().debug_assert();
        let (mut parents, mut mistakes) = (vec![("nbdctl".to_owned(), &root)], Vec::new());
        while let Some((path, parent)) = parents.pop() {
            for command in shown(parent) {
                let path = format!("{path} {}", command.get_name());
                let help = command.get_after_help().cloned().unwrap_or_default().to_string();
                let sections = help.split("\n\n").filter(|it| it.starts_with("Example"));
                let examples = Vec::from_iter(sections.flat_map(str::lines));
                if !examples.iter().any(|line| line.contains(&path)) {
                    mistakes.push(format!("{path} has no example"));
                }
                for words in examples.into_iter().filter_map(words) {
                    let parsed = parser.try_get_matches_from_mut(aliases::normalize(&root, words));
                    mistakes.extend(parsed.err().map(|error| format!("{path}: {error}")));
                }
                parents.push((path, command));
            }
        }
        assert!(mistakes.is_empty(), "{}", mistakes.join("\n"));
    }

    #[test]
    fn up_accepts_the_tuning_flags_without_listing_them() {
        let parse = |flag| arrange(crate::command()).try_get_matches_from(["nbdctl", "up", flag]);
        let help = parse("--help").unwrap_err().to_string();
        assert!(help.contains("--replicas") && !help.contains("--scrub-interval"), "{help}");
        parse("--scrub-interval=1h").unwrap();
    }
}
