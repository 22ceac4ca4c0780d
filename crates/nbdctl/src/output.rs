//! Prints results as tables or JSON.
//!
//! - `table`: aligned columns.
//! - `list`: lists that arrive in pages.
//! - `terminal`: size, colour support and confirmation prompts.
//! - `progress`: the progress line of an operation.

mod list;
mod progress;
mod table;
pub(crate) mod terminal;

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Stdout, Write};

use nbd_api::Timestamp;
use nbd_service::stderr;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

pub(crate) use self::list::ListPrinter;
pub(crate) use self::progress::{ProgressLine, counts as progress_counts};
pub(crate) use self::table::{Cell, Column, Style, Table};
use crate::api::{ApiFlags, Client, Format, List, ListScope, Reply, Request, Settings};
use crate::failure::Failure;
use crate::human;

/// The API client and the output of a command.
#[derive(Debug)]
pub(crate) struct CommandContext {
    pub(crate) client: Client,
    pub(crate) out: Output,
}

/// Standard output.
#[derive(Debug)]
pub(crate) struct Output {
    format: Format,
    /// Whether lists have column headers.
    headers: bool,
    colours: bool,
    /// The reference time for ages.
    pub(crate) now: Timestamp,
    stdout: BufWriter<Stdout>,
}

impl CommandContext {
    /// # Errors
    /// The settings are invalid.
    pub(crate) fn new(flags: &ApiFlags) -> Result<Self, Failure> {
        let settings = Settings::load(flags)?;
        let out = Output::new(settings.format, settings.headers);
        Ok(Self { client: Client::new(settings), out })
    }

    /// Fetches and prints one object.
    pub(crate) fn show<T: DeserializeOwned>(
        &mut self,
        request: &Request<T>,
        text: impl FnOnce(&Output, &T) -> String,
    ) -> Result<(), Failure> {
        let response = self.client.send(request)?;
        self.out.print_response(&response, text)
    }

    /// Fetches and prints a list, page by page. Fails at the end if a shard did not answer.
    pub(crate) fn list<T: DeserializeOwned>(
        &mut self,
        request: &List<T>,
        scope: ListScope,
        columns: Vec<Column>,
        row: impl Fn(&Output, &T) -> Vec<Cell>,
    ) -> Result<(), Failure> {
        let Self { client, out } = self;
        let mut list = ListPrinter::new(out, columns);
        let missing = if list.out.is_json() {
            client.pages::<Box<RawValue>>(request.url(), scope, |items| list.json(items))?
        } else {
            client.pages::<T>(request.url(), scope, |items| {
                list.rows(items.iter().map(|item| row(list.out, item)).collect())
            })?
        };
        list.end()?;
        check_complete(&missing)
    }

    /// Fetches and prints a short list. The `warnings` of its items follow a table.
    pub(crate) fn list_with_warnings<T: DeserializeOwned>(
        &mut self,
        request: &List<T>,
        columns: Vec<Column>,
        row: impl Fn(&Output, &T) -> Vec<Cell>,
        warnings: impl Fn(&T) -> Vec<String>,
    ) -> Result<(), Failure> {
        if self.out.format != Format::Table {
            return self.list(request, ListScope::Unpaged, columns, row);
        }
        let page = self.client.collect(request, ListScope::Unpaged)?;
        let rows = page.items.iter().map(|item| row(&self.out, item)).collect();
        self.out.print_rows(columns, rows)?;
        let mut seen = BTreeSet::new();
        let warnings = page.items.iter().flat_map(warnings);
        print_warnings(&Vec::from_iter(warnings.filter(|it| seen.insert(it.clone()))));
        check_complete(&page.missing_shards)
    }
}

pub(crate) fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        stderr::print_line(&format!("warning: {}", human::visible(warning)));
    }
}

/// Fails if any shard is missing from a list.
pub(crate) fn check_complete(missing: &[u32]) -> Result<(), Failure> {
    Ok(nbd_copy::check_complete(missing)?)
}

impl Output {
    fn new(format: Format, headers: bool) -> Self {
        let colours = format == Format::Table && terminal::shows_colours();
        let stdout = BufWriter::new(io::stdout());
        Self { format, headers, colours, now: Timestamp::now(), stdout }
    }

    pub(crate) const fn is_json(&self) -> bool {
        matches!(self.format, Format::Json)
    }

    /// Prints a response, as raw JSON or formatted by `text`.
    pub(crate) fn print_response<T: DeserializeOwned>(
        &mut self,
        response: &Reply<T>,
        text: impl FnOnce(&Self, &T) -> String,
    ) -> Result<(), Failure> {
        let text = match self.format {
            Format::Json => response.text.trim_end().to_owned() + "\n",
            Format::Table | Format::Name => text(self, &response.value()?),
        };
        self.print(&text)
    }

    /// Prints a complete list as a table, or only its first column.
    pub(crate) fn print_rows(
        &mut self,
        columns: Vec<Column>,
        rows: Vec<Vec<Cell>>,
    ) -> Result<(), Failure> {
        ListPrinter::new(self, columns).rows(rows)
    }

    /// Prints a line, unless the output is JSON.
    pub(crate) fn print_message(&mut self, line: &str) -> Result<(), Failure> {
        match self.format {
            Format::Json => Ok(()),
            Format::Table | Format::Name => self.print(&format!("{line}\n")),
        }
    }

    pub(crate) fn print(&mut self, text: &str) -> Result<(), Failure> {
        self.stdout.write_all(text.as_bytes())?;
        self.flush()
    }

    fn flush(&mut self) -> Result<(), Failure> {
        Ok(self.stdout.flush()?)
    }

    /// Renders a complete table.
    pub(crate) fn table(&self, columns: Vec<Column>, rows: Vec<Vec<Cell>>) -> String {
        Table::new(columns, self.colours).block(rows)
    }

    /// Renders a cell, in colour if colours are enabled.
    pub(crate) fn styled(&self, cell: &Cell) -> String {
        cell.styled(self.colours)
    }

    /// Renders `name: value` lines. Each further value of a name gets its own line.
    pub(crate) fn details(&self, details: &[(&str, Vec<Cell>)]) -> String {
        let width = details.iter().map(|(name, _)| name.len() + 2).max().unwrap_or(0);
        let mut text = String::new();
        for (name, cells) in details {
            for (number, cell) in cells.iter().enumerate() {
                let name = if number == 0 { format!("{name}:") } else { String::new() };
                text += &format!("{name:<width$}{}\n", self.styled(cell));
            }
        }
        text
    }
}
