//! Builds `nbdctl` commands that a user can paste into a shell.

use crate::text::shell_word;

/// The address that `nbdctl` uses without `--server`.
const DEFAULT_SERVER: &str = "http://127.0.0.1:8090";

/// A subcommand of `nbdctl` with its arguments.
#[derive(Debug)]
pub struct Command {
    subcommand: &'static str,
    arguments: Vec<String>,
    /// Already quoted.
    options: Vec<String>,
}

impl Command {
    /// `arguments` may contain any text.
    #[must_use]
    pub fn new(subcommand: &'static str, arguments: &[&str]) -> Self {
        let arguments = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        Self { subcommand, arguments, options: Vec::new() }
    }

    /// Adds an option, unless its value is empty.
    #[must_use]
    pub fn option(mut self, name: &str, value: &str) -> Self {
        // After a space, `nbdctl` would take a value with a hyphen for the next option.
        let separator = if value.starts_with('-') { '=' } else { ' ' };
        if !value.is_empty() {
            self.options.push(format!("{name}{separator}{}", shell_word(value)));
        }
        self
    }

    /// Adds an option without a value, if it is set.
    #[must_use]
    pub fn flag(mut self, name: &str, is_set: bool) -> Self {
        self.options.extend(is_set.then(|| name.to_owned()));
        self
    }

    /// The command line for the control API at `server`.
    #[must_use]
    pub fn line(self, server: Option<&str>) -> String {
        let mut words = vec!["nbdctl".to_owned()];
        let server = server.filter(|server| *server != DEFAULT_SERVER);
        words.extend(server.map(|server| format!("--server {}", shell_word(server))));
        words.push(self.subcommand.to_owned());
        let arguments = self.arguments.iter().map(|argument| shell_word(argument));
        if self.arguments.iter().any(|argument| argument.starts_with('-')) {
            words.extend(self.options.into_iter().chain(["--".to_owned()]).chain(arguments));
        } else {
            words.extend(arguments.chain(self.options));
        }
        words.join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::is_invisible;

    #[test]
    fn hyphens_do_not_turn_values_into_options() {
        let command = Command::new("volume create", &["-f"]).option("--description", "--x y");
        assert_eq!(command.line(None), "nbdctl volume create --description='--x y' -- -f");
    }

    #[test]
    fn only_another_server_is_named() {
        let line = |server| Command::new("volume rm", &["v"]).flag("--force", true).line(server);
        assert_eq!(line(Some(DEFAULT_SERVER)), "nbdctl volume rm v --force");
        let other = "nbdctl --server 'http://[::1]:1' volume rm v --force";
        assert_eq!(line(Some("http://[::1]:1")), other);
    }

    #[test]
    fn bash_reads_each_word_back_unchanged() {
        let words = ["it's", "$(echo x) `echo y` *", "a\r\n1\\'\u{202e}é\u{a0}", "~", "a  b", "!!"];
        let script = format!("printf '%s\\0' {}", words.map(shell_word).join(" "));
        assert!(!script.contains(is_invisible), "{script}");
        let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        assert_eq!(printed.split_terminator('\0').collect::<Vec<_>>(), words);
    }
}
