//! Man pages and completions.
//!
//! The program describes its command lines (`nbdctl describe-commands`), and this module rebuilds
//! them for `clap_mangen`. Users therefore do not compile that crate.

use std::path::Path;
use std::process;

use anyhow::Context as _;
use clap::builder::PossibleValue;
use clap::{Arg, ArgAction, Command};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use serde_json::Value;

use super::VERSION;
use crate::process::output;

const SHELLS: [Shell; 3] = [Shell::Bash, Shell::Zsh, Shell::Fish];

#[derive(Debug, Default)]
pub(super) struct Manual {
    /// The path below `share/man`, and the content.
    pub(super) pages: Vec<(String, Vec<u8>)>,
    /// The shell, the name of the program, and the script.
    pub(super) completions: Vec<(Shell, &'static str, Vec<u8>)>,
}

impl Manual {
    pub(super) fn generate(nbdctl: &Path) -> anyhow::Result<Self> {
        let described = output(process::Command::new(nbdctl).arg("describe-commands"))
            .context("the program cannot describe its commands; build it from this checkout")?;
        let described: Value = serde_json::from_slice(&described).context("read the commands")?;
        // clap keeps only static strings.
        let programs = list(Box::leak(Box::new(described)));
        let mut manual = Self::default();
        for described in programs {
            let name = text(described, "name").context("a program has no name")?;
            let is_service = name != "nbdctl";
            let section = if is_service { "8" } else { "1" };
            let related = programs.iter().filter_map(|other| match text(other, "name")? {
                "nbdctl" if is_service => Some("nbdctl(1)".to_owned()),
                other => (other != name).then(|| format!("{other}(8)")),
            });
            let mut program = command(described)?;
            program.build();
            manual.add_pages(&program, section, &related.collect::<Vec<_>>().join(", "))?;
            for shell in SHELLS {
                let mut script = Vec::new();
                match is_service {
                    true => clap_complete::generate(shell, &mut program, name, &mut script),
                    false => script = own_completions(nbdctl, shell)?,
                }
                manual.completions.push((shell, name, script));
            }
        }
        Ok(manual)
    }

    /// Adds a page for `command`, and one for each command below it.
    fn add_pages(&mut self, command: &Command, section: &str, related: &str) -> anyhow::Result<()> {
        let name = command.get_display_name().unwrap_or_else(|| command.get_name());
        // clap_mangen would join the lines of examples and tables.
        let man = Man::new(command.clone().after_help(None::<&str>)).title(name.to_uppercase());
        let man = man.section(section).date("\"\"").source(format!("Cinderblock {VERSION}"));
        // Do not hyphenate, because the text is full of flags, variables and paths.
        let mut page = b".nr HY 0\n".to_vec();
        man.manual("Cinderblock Manual").render(&mut page)?;
        let mut end = Roff::new();
        add_after_help(
            &mut end,
            &command.get_after_help().cloned().unwrap_or_default().to_string(),
        );
        end.control("SH", ["SEE ALSO"]).text([roman(related)]).to_writer(&mut page)?;
        self.pages.push((format!("man{section}/{name}.{section}"), page));
        for nested in command.get_subcommands() {
            self.add_pages(nested, section, &format!("{name}({section})"))?;
        }
        Ok(())
    }
}

/// A paragraph such as `Examples:` with indented lines becomes a section that keeps its layout.
/// Other paragraphs become notes.
fn add_after_help(page: &mut Roff, after_help: &str) {
    let mut in_notes = false;
    for paragraph in after_help.split("\n\n").filter(|paragraph| !paragraph.is_empty()) {
        let titled = paragraph.split_once(":\n  ").filter(|(title, _)| !title.contains('\n'));
        let lines = match titled {
            Some((title, lines)) => {
                page.control("SH", [title.to_uppercase().as_str()]);
                lines
            }
            None => {
                if in_notes {
                    page.control("PP", [])
                } else {
                    page.control("SH", ["NOTES"])
                };
                paragraph
            }
        };
        in_notes = titled.is_none();
        page.control(if paragraph.contains("\n  ") { "nf" } else { "fi" }, []);
        for line in lines.lines() {
            page.text([roman(line.strip_prefix("  ").unwrap_or(line))]);
        }
        page.control("fi", []);
    }
}

/// The script of `nbdctl completions`, which also completes the names of volumes and nodes.
fn own_completions(nbdctl: &Path, shell: Shell) -> anyhow::Result<Vec<u8>> {
    let script = output(process::Command::new(nbdctl).args(["completions", &shell.to_string()]))?;
    // The script falls back to the path of the program, which users do not have.
    let path = nbdctl.canonicalize()?.display().to_string().replace('\'', r"'\''");
    Ok(String::from_utf8(script)?.replace(&path, "nbdctl").into_bytes())
}

fn command(described: &'static Value) -> anyhow::Result<Command> {
    let mut rebuilt = Command::new(text(described, "name").context("a command has no name")?)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .override_usage(text(described, "usage"))
        .about(text(described, "about"))
        .long_about(text(described, "long_about"))
        .after_help(text(described, "after_help"));
    for described in list(&described["arguments"]) {
        rebuilt = rebuilt.arg(argument(described).context("an argument is incomplete")?);
    }
    for described in list(&described["commands"]) {
        rebuilt = rebuilt.subcommand(command(described)?);
    }
    Ok(rebuilt)
}

fn argument(described: &'static Value) -> Option<Arg> {
    let argument = Arg::new(text(described, "id")?)
        .short(text(described, "short").and_then(|short| short.chars().next()))
        .long(text(described, "long"))
        .required(described["required"].as_bool()?)
        .help(text(described, "help"))
        .help_heading(text(described, "heading"))
        .env(text(described, "variable"));
    let Some(value_name) = text(described, "value_name") else {
        return Some(argument.action(ArgAction::SetTrue));
    };
    let defaults = list(&described["defaults"]).iter().filter_map(Value::as_str);
    let defaults = defaults.filter(|value| !value.is_empty());
    let argument = argument.value_name(value_name).default_values(defaults);
    let values = list(&described["values"])
        .iter()
        .map(|value| Some(PossibleValue::new(text(value, "name")?).help(text(value, "help"))));
    let values: Vec<PossibleValue> = values.collect::<Option<_>>()?;
    Some(if values.is_empty() { argument } else { argument.value_parser(values) })
}

fn text(object: &'static Value, key: &str) -> Option<&'static str> {
    object[key].as_str()
}

fn list(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}
