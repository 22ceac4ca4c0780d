//! Finds the anchors, links and pictures of a Markdown page.

use std::collections::BTreeSet;

use pulldown_cmark::{Event, LinkType, Options, Parser, Tag, TagEnd};

use super::{Reference, line_at};

/// The attributes with which embedded HTML names a file.
const HTML_ATTRIBUTES: [&str; 3] = [" href=\"", " src=\"", " srcset=\""];

#[derive(Debug, Default)]
pub(super) struct Page {
    pub(super) lines: usize,
    pub(super) anchors: BTreeSet<String>,
    /// Links and pictures, without those of other sites.
    pub(super) links: Vec<Reference>,
}

impl Page {
    pub(super) fn parse(text: &str) -> Self {
        let mut page = Self { lines: text.lines().count(), ..Self::default() };
        let mut title = String::new();
        for (event, range) in Parser::new_ext(text, Options::ENABLE_TABLES).into_offset_iter() {
            match event {
                Event::Start(Tag::Heading { .. }) => title.clear(),
                Event::Text(part) | Event::Code(part) => title.push_str(&part),
                Event::End(TagEnd::Heading(_)) => page.add_heading(&title),
                Event::Start(Tag::Link { link_type: LinkType::Email, .. }) => {}
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.add_link(line_at(text, range.start), &dest_url);
                }
                Event::Html(html) | Event::InlineHtml(html) => {
                    let values = HTML_ATTRIBUTES.iter().flat_map(|name| html.split(name).skip(1));
                    for (target, _) in values.filter_map(|value| value.split_once(['"', ' '])) {
                        page.add_link(line_at(text, range.start), target);
                    }
                }
                _ => {}
            }
        }
        page
    }

    /// Repeated titles get the suffixes `-1`, `-2` and so on.
    fn add_heading(&mut self, title: &str) {
        let (mut unique, mut repeats) = (anchor(title), 0);
        while !self.anchors.insert(unique) {
            repeats += 1;
            unique = format!("{}-{repeats}", anchor(title));
        }
    }

    fn add_link(&mut self, line: usize, target: &str) {
        let has_scheme = target.contains(':');
        if !has_scheme {
            self.links.push(Reference::new(line, target));
        }
    }
}

/// The anchor that GitHub gives to a heading.
pub(super) fn anchor(title: &str) -> String {
    let mut anchor = title.to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || "-_".contains(c));
    anchor
}
