//! All that the console knows about one action.

use std::fmt::Display;

use nbd_api::command::Command;

use super::field::Field;
use crate::{FormValues, link};

/// The value of the parameter `done`, and the text that it shows.
pub(super) type Notice = (&'static str, &'static str);

type OfValues<'a, T> = Box<dyn Fn(&FormValues) -> T + 'a>;

pub(crate) struct Description<'a> {
    /// The address of the form.
    pub(crate) link: String,
    /// The text of the button.
    pub(crate) verb: &'static str,
    pub(crate) title: String,
    pub(crate) is_destructive: bool,
    pub(crate) fields: &'static [Field],
    /// The page to which a user returns without making the change.
    pub(crate) back: String,
    /// The page that shows the result, unless it is `back`.
    result: Option<OfValues<'a, String>>,
    notice: Notice,
    /// Replaces `notice` if the user has chosen `together`.
    group_notice: Option<Notice>,
    commands: OfValues<'a, Vec<Command>>,
}

impl<'a> Description<'a> {
    /// The title is the verb, and the result appears on the page `back`.
    pub(super) fn new(
        verb: &'static str,
        link: impl Into<String>,
        back: impl Into<String>,
        notice: Notice,
    ) -> Self {
        Self {
            link: link.into(),
            verb,
            title: verb.to_owned(),
            is_destructive: false,
            fields: &[],
            back: back.into(),
            result: None,
            notice,
            group_notice: None,
            commands: Box::new(|_| Vec::new()),
        }
    }

    pub(super) fn title(self, title: &str) -> Self {
        Self { title: title.to_owned(), ..self }
    }

    /// Makes the verb and `object` the title.
    pub(super) fn object(self, object: impl Display) -> Self {
        Self { title: format!("{} {object}", self.verb), ..self }
    }

    pub(super) fn destructive(self) -> Self {
        Self { is_destructive: true, ..self }
    }

    pub(super) fn fields(self, fields: &'static [Field]) -> Self {
        Self { fields, ..self }
    }

    pub(super) fn result(self, page: impl Fn(&FormValues) -> String + 'a) -> Self {
        Self { result: Some(Box::new(page)), ..self }
    }

    pub(super) fn group_notice(self, notice: Notice) -> Self {
        Self { group_notice: Some(notice), ..self }
    }

    pub(super) fn command(self, command: impl Fn(&FormValues) -> Command + 'a) -> Self {
        self.commands(move |values| vec![command(values)])
    }

    pub(super) fn commands(self, commands: impl Fn(&FormValues) -> Vec<Command> + 'a) -> Self {
        Self { commands: Box::new(commands), ..self }
    }

    /// The commands that make the same change, one on each line.
    pub(crate) fn command_lines(&self, values: &FormValues, server: Option<&str>) -> String {
        Vec::from_iter((self.commands)(values).into_iter().map(|it| it.line(server))).join("\n")
    }

    pub(super) fn result_link(self, values: &FormValues) -> String {
        let page = self.result.map_or(self.back, |page| page(values));
        let (done, _) = self.group_notice.filter(|_| values.together).unwrap_or(self.notice);
        link::with(&page, &[("done", done)])
    }

    pub(super) fn notice_text(&self, done: &str) -> Option<&'static str> {
        let mut notices = self.group_notice.into_iter().chain([self.notice]);
        notices.find(|(name, _)| *name == done).map(|(_, text)| text)
    }
}

/// A command shows a placeholder for a required value that is empty.
pub(super) fn or<'a>(value: &'a str, placeholder: &'a str) -> &'a str {
    if value.is_empty() { placeholder } else { value }
}

/// Adds `--label` for each of `lines`.
pub(super) fn labelled<'a>(command: Command, lines: impl Iterator<Item = &'a str>) -> Command {
    lines.fold(command, |command, line| command.option("--label", line))
}
