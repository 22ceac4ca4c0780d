//! Shows a page of the manual, which is written in Markdown.
//!
//! The template gets elements and text, and no finished HTML. So it escapes the manual like any
//! other text.

use std::collections::BTreeSet;

use askama::Template;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use crate::Frame;
use crate::format::Text as _;

/// One page of the manual.
///
/// Headings have the same anchors as on GitHub. An identifier in the first column of a table, such
/// as `disk_slow`, is the anchor of its row.
#[derive(Debug, Template)]
#[template(path = "manual.html", whitespace = "minimize")]
pub struct ManualPage {
    frame: Frame,
    title: String,
    /// The anchor and the title of each main section.
    sections: Vec<(String, String)>,
    pieces: Vec<Piece>,
}

#[derive(Debug)]
enum Piece {
    /// An element, with the name and the value of its attribute.
    Start(&'static str, Option<(&'static str, String)>),
    End(&'static str),
    Text(String),
}

impl ManualPage {
    /// `served` has the file names of the pages that the console has. A link to another file
    /// becomes text that names this file.
    #[must_use]
    pub fn new(frame: Frame, markdown: &str, served: &[&str]) -> Self {
        let events = Vec::from_iter(Parser::new_ext(markdown, Options::ENABLE_TABLES));
        let mut converter = Converter { served, ..Converter::default() };
        for (at, event) in events.iter().enumerate() {
            converter.add(event, &events[at..]);
        }
        let Converter { sections, pieces, .. } = converter;
        Self { frame, title: text_of(&events), sections, pieces }
    }
}

#[derive(Default)]
struct Converter<'a> {
    served: &'a [&'a str],
    sections: Vec<(String, String)>,
    pieces: Vec<Piece>,
    /// For each open tag of the Markdown, the pieces that end it.
    endings: Vec<Vec<Piece>>,
    anchors: BTreeSet<String>,
    /// The titles of the present table's columns. A narrow screen repeats them in each row.
    columns: Vec<String>,
    /// The number of cells that have begun in the present row. `None` outside a table's body.
    cells: Option<usize>,
}

impl Converter<'_> {
    /// `rest` has the events from `event` on.
    fn add(&mut self, event: &Event<'_>, rest: &[Event<'_>]) {
        match event {
            Event::Start(tag) => {
                let ending = self.start(tag, rest);
                self.endings.push(ending);
            }
            Event::End(tag) => {
                self.cells.take_if(|_| *tag == TagEnd::TableRow);
                self.pieces.extend(self.endings.pop().unwrap_or_default());
            }
            Event::Code(code) => {
                let names_row = self.cells == Some(1) && is_identifier(code);
                let id = names_row.then(|| ("id", self.unique(code)));
                let text = Piece::Text(code.to_string());
                self.pieces.extend([Piece::Start("code", id), text, Piece::End("code")]);
            }
            Event::Text(text) | Event::InlineHtml(text) => {
                self.pieces.push(Piece::Text(text.to_string()));
            }
            Event::SoftBreak | Event::HardBreak => self.pieces.push(Piece::Text(" ".to_owned())),
            _ => {}
        }
    }

    /// Returns the pieces that end the tag.
    fn start(&mut self, tag: &Tag<'_>, rest: &[Event<'_>]) -> Vec<Piece> {
        let (name, attribute) = match tag {
            Tag::Heading { level, .. } => {
                let name = ["h1", "h2", "h3", "h4", "h5", "h6"][*level as usize - 1];
                let title = text_of(rest);
                let id = self.unique(&anchor(&title));
                self.sections.extend((name == "h2").then(|| (id.clone(), title)));
                (name, Some(("id", id)))
            }
            Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. } => {
                let file = dest_url.split('#').next().unwrap_or_default();
                if !(file.is_empty() || file.starts_with("https://") || self.served.contains(&file))
                {
                    return vec![Piece::Text(format!(" (docs/{file})"))];
                }
                ("a", Some(("href", dest_url.to_string())))
            }
            Tag::TableHead => {
                self.columns.clear();
                self.pieces.extend([Piece::Start("thead", None), Piece::Start("tr", None)]);
                return vec![Piece::End("tr"), Piece::End("thead")];
            }
            Tag::TableRow => {
                self.cells = Some(0);
                ("tr", None)
            }
            Tag::TableCell => match self.cells {
                None => {
                    self.columns.push(text_of(rest));
                    ("th", None)
                }
                Some(before) => {
                    self.cells = Some(before + 1);
                    ("td", self.columns.get(before).map(|title| ("data-label", title.clone())))
                }
            },
            Tag::Table(_) => ("table", None),
            Tag::Paragraph => ("p", None),
            Tag::BlockQuote(_) => ("blockquote", None),
            Tag::CodeBlock(_) => ("pre", None),
            Tag::List(None) => ("ul", None),
            Tag::List(Some(first)) => ("ol", Some(("start", first.to_string()))),
            Tag::Item => ("li", None),
            Tag::Emphasis => ("em", None),
            Tag::Strong => ("b", None),
            _ => return Vec::new(),
        };
        self.pieces.push(Piece::Start(name, attribute));
        vec![Piece::End(name)]
    }

    /// Adds a number to an anchor that the page already has.
    fn unique(&mut self, wanted: &str) -> String {
        let (mut id, mut number) = (wanted.to_owned(), 0);
        while !self.anchors.insert(id.clone()) {
            number += 1;
            id = format!("{wanted}-{number}");
        }
        id
    }
}

/// The text up to the end of the first heading or cell.
fn text_of(events: &[Event<'_>]) -> String {
    let mut all = String::new();
    for event in events {
        match event {
            Event::End(TagEnd::Heading(_) | TagEnd::TableCell) => break,
            Event::Text(text) | Event::Code(text) => all.push_str(text),
            _ => {}
        }
    }
    all
}

fn anchor(title: &str) -> String {
    let mut anchor = title.to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || "-_".contains(c));
    anchor
}

/// A plain word is none, because it could take the anchor of a later heading.
fn is_identifier(code: &str) -> bool {
    code.chars().all(|c| c.is_ascii_alphabetic() || c == '_')
        && !code.chars().all(|c| c.is_ascii_lowercase())
}
