//! `nbdctl completions`: generates shell completion scripts.
//!
//! A script contains the commands and flags. For names, it runs the hidden `nbdctl complete-names`.
//!
//! - `typed`: finds the argument under the cursor.
//! - `names`: fetches matching names from the control API.
//! - `bash`: splits and quotes words for bash. Other shells do this themselves.

mod bash;
mod names;
mod typed;

use std::io::Write as _;

use anyhow::Context as _;
use clap_complete::Shell;

use crate::failure::Failure;
use crate::shell;

/// Flags of `nbdctl completions`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The shell to generate the script for.
    shell: Shell,
}

/// Flags of `nbdctl complete-names`.
#[derive(Debug, clap::Args)]
pub(crate) struct NamesArgs {
    /// The part of the line that bash replaces. With this option, pass the whole line as one word.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    bash: Option<String>,

    /// The words up to the cursor, the program first.
    #[arg(last = true)]
    words: Vec<String>,
}

pub(crate) const HELP: &str = "\
Examples:
  source <(nbdctl completions bash)                          # in this shell
  nbdctl completions bash > ~/.local/share/bash-completion/completions/nbdctl
  nbdctl completions zsh > ~/.zfunc/_nbdctl                  # must be in fpath
  nbdctl completions fish > ~/.config/fish/completions/nbdctl.fish

bash, zsh and fish also complete the names of volumes, snapshots, nodes and shards. They ask the
control API, and offer no names if it does not answer within half a second.";

/// First line of the function that completes commands and flags, as `clap_complete` writes it for
/// bash and zsh.
const FUNCTION: &str = "_nbdctl() {";

/// Replaces [`FUNCTION`] when [`with_names`] renames the generated function.
const RENAMED: &str = "_nbdctl_words() {";

/// Passes the whole line, because bash splits words at `:` and `=`.
const BASH: &str = r#"
_nbdctl() {
    local IFS=' ' program line word="${2-${COMP_WORDS[COMP_CWORD]}}"
    program=$(type -P -- "${COMP_WORDS[0]}") || program=PROGRAM
    line="${COMP_LINE-${COMP_WORDS[*]:0:COMP_CWORD+1}}"
    line="${line:0:${COMP_POINT-${#line}}}"
    COMPREPLY=()
    mapfile -t COMPREPLY < <("$program" complete-names --bash="$word" -- "$line" 2> /dev/null)
    if [[ ${#COMPREPLY[@]} -eq 0 ]]; then
        IFS=$' \t\n'
        _nbdctl_words "$@"
    fi
}
"#;

const ZSH: &str = r#"
_nbdctl() {
    local program
    local -a typed names
    program=$(whence -p -- "${(Q)words[1]}") || program=PROGRAM
    typed=("${(@Q)words[1,CURRENT-1]}" "${(Q)PREFIX}")
    names=("${(@f)$("$program" complete-names -- "${(@)typed}" 2> /dev/null)}")
    names=(${names:#})
    if (( $#names )); then
        compadd -a names
    else
        _nbdctl_words "$@"
    fi
}
"#;

/// `-f` and `-x` keep fish from offering files as well. The value of a flag needs a line with the
/// name of the flag.
const FISH: &str = r#"
function __nbdctl_names
    set -l typed (commandline -opc)
    set -l current (commandline -ct)
    set -l program (command -s $typed[1]; or echo PROGRAM)
    set -g __nbdctl_found ($program complete-names -- $typed "$current" 2> /dev/null \
        | string replace -r -- '^--[a-z]+=' '')
    test (count $__nbdctl_found) -gt 0
end
complete -c nbdctl -n __nbdctl_names -f -a '$__nbdctl_found'
complete -c nbdctl -n __nbdctl_names -l volume -x -a '$__nbdctl_found'
complete -c nbdctl -n __nbdctl_names -l shard -x -a '$__nbdctl_found'
"#;

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut crate::command(), "nbdctl", &mut script);
    let script = String::from_utf8(script).context("read the completions")?;
    // The script falls back to this path if the shell cannot find the program.
    let program = std::env::current_exe().context("locate the nbdctl executable")?;
    let program = shell::word(&program.display().to_string());
    let script = with_names(args.shell, &script, &program);
    Ok(std::io::stdout().write_all(script.as_bytes())?)
}

/// Adds the completion of names to a script for bash, zsh or fish.
fn with_names(shell: Shell, script: &str, program: &str) -> String {
    match shell {
        // The end of the script registers `_nbdctl`, so the wrapper must take this name.
        Shell::Bash | Shell::Zsh => {
            let own = if shell == Shell::Bash { BASH } else { ZSH };
            let own = format!("{}\n{RENAMED}", own.replace("PROGRAM", program).trim_start());
            script.replacen(FUNCTION, &own, 1)
        }
        Shell::Fish => format!("{script}{}", FISH.replace("PROGRAM", program)),
        _ => script.to_owned(),
    }
}

/// Prints the completions of the last word, one per line. Prints no errors, because they would
/// garble the user's command line.
pub(crate) fn complete_names(args: &NamesArgs) {
    let offered = match (&args.bash, args.words.as_slice()) {
        (Some(replaced), [line]) => bash::offer(line, replaced, names::complete),
        (None, words) => names::complete(words),
        _ => Vec::new(),
    };
    let text: String = offered.iter().map(|name| format!("{name}\n")).collect();
    // The shell may have stopped reading.
    let _ = std::io::stdout().write_all(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_have_both_functions() {
        for shell in [Shell::Bash, Shell::Zsh] {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut crate::command(), "nbdctl", &mut script);
            let script = with_names(shell, &String::from_utf8(script).unwrap(), "/bin/nbdctl");
            for function in [FUNCTION, RENAMED] {
                let lines = script.lines().filter(|line| *line == function);
                assert_eq!(lines.count(), 1, "{shell}: {function}");
            }
        }
    }
}
