//! Prints a list while its pages arrive.

use std::fmt::Display;
use std::io::Write as _;

use super::{Cell, Column, Output, Table};
use crate::api::Format;
use crate::failure::Failure;

/// A partly printed list. Without [`Self::end`], a JSON array stays open, so that nobody takes a
/// partial list for a whole one.
pub(crate) struct ListPrinter<'a> {
    pub(super) out: &'a mut Output,
    table: Table,
    is_array_open: bool,
}

impl<'a> ListPrinter<'a> {
    pub(crate) fn new(out: &'a mut Output, columns: Vec<Column>) -> Self {
        let table = Table::new(columns, out.colours);
        let table = if out.headers { table } else { table.without_headers() };
        Self { out, table, is_array_open: false }
    }

    /// Prints rows of the table, or only their first column, which identifies the item.
    pub(crate) fn rows(&mut self, rows: Vec<Vec<Cell>>) -> Result<(), Failure> {
        let text = if self.out.format == Format::Name {
            let names = rows.into_iter().filter_map(|row| row.into_iter().next());
            names.map(|name| name.text + "\n").collect()
        } else {
            self.table.block(rows)
        };
        self.out.print(&text)
    }

    /// Prints elements of the JSON array.
    pub(crate) fn json(&mut self, items: impl IntoIterator<Item: Display>) -> Result<(), Failure> {
        for item in items {
            let before = if self.is_array_open { ",\n" } else { "[\n" };
            self.is_array_open = true;
            write!(self.out.stdout, "{before}{item}")?;
        }
        self.out.flush()
    }

    /// Prints one JSON value on each line, for a list that never ends.
    pub(crate) fn json_lines(&mut self, items: Vec<String>) -> Result<(), Failure> {
        self.out.print(&items.into_iter().map(|item| item + "\n").collect::<String>())
    }

    pub(crate) fn end(mut self) -> Result<(), Failure> {
        if self.out.is_json() {
            return self.out.print(if self.is_array_open { "\n]\n" } else { "[]\n" });
        }
        // An empty table still has its headers.
        self.rows(Vec::new())
    }
}
