//! Shell quoting and the search for programs.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use nbd_api::command::Command;
pub(crate) use nbd_api::text::{SHELL_PLAIN as PLAIN, shell_word as word};

/// Joins words into a command line, with quotes where needed.
pub(crate) fn line(words: &[String]) -> String {
    words.iter().map(|text| word(text)).collect::<Vec<_>>().join(" ")
}

/// An `nbdctl` command that a user can paste, whatever its arguments contain.
pub(crate) fn nbdctl(subcommand: &'static str, arguments: &[&str]) -> String {
    Command::new(subcommand, arguments).line(None)
}

/// Finds the program `name` in `PATH`, then in the `sbin` directories, which the `PATH` of ordinary
/// users often lacks.
pub(crate) fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    let directories = std::env::split_paths(&path).chain(system);
    let is_program = |path: &PathBuf| {
        path.metadata().is_ok_and(|data| data.is_file() && data.permissions().mode() & 0o111 != 0)
    };
    directories.map(|directory| directory.join(name)).find(is_program)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_quoted_for_a_shell() {
        let words = ["nbd-client", "10.0.0.5", "it's a $volume", ""].map(str::to_owned);
        assert_eq!(line(&words), r"nbd-client 10.0.0.5 'it'\''s a $volume' ''");
    }

    #[test]
    fn only_words_that_need_quotes_get_them() {
        for (text, shown) in [
            ("target/release/nbdctl", "target/release/nbdctl"),
            ("nbd://[::1]:10809/vol1", "'nbd://[::1]:10809/vol1'"),
            ("/my disks/it's/nbdctl", r"'/my disks/it'\''s/nbdctl'"),
        ] {
            assert_eq!(word(text), shown);
        }
    }
}
