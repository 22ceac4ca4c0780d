//! Shell quoting and the search for programs.

use nbd_api::command::Command;
pub(crate) use nbd_api::text::{SHELL_PLAIN as PLAIN, shell_word as word};
pub(crate) use nbd_copy::find_program;

/// Joins words into a command line, with quotes where needed.
pub(crate) fn line(words: &[String]) -> String {
    words.iter().map(|text| word(text)).collect::<Vec<_>>().join(" ")
}

/// An `nbdctl` command that a user can paste, whatever its arguments contain.
pub(crate) fn nbdctl(subcommand: &'static str, arguments: &[&str]) -> String {
    Command::new(subcommand, arguments).line(None)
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
