//! Finds the pages that comments, messages and scripts name.
//!
//! A page has a name in capitals. A citation can add a section, as in `docs/TLS.md#limits` or
//! `"Limits" in docs/TLS.md`.

use super::markdown::anchor;
use super::{Reference, line_at};

const EXTENSION: &str = ".md";
const PACKAGE_DIRECTORY: &str = "share/doc/cinderblock/";

pub(super) fn find(text: &str) -> Vec<Reference> {
    text.match_indices(EXTENSION).filter_map(|(dot, _)| citation_at(text, dot)).collect()
}

fn citation_at(text: &str, dot: usize) -> Option<Reference> {
    let before = text[..dot].trim_end_matches(|c: char| c.is_alphanumeric() || "_-./".contains(c));
    let after =
        text[dot + 1..].trim_start_matches(|c: char| c.is_alphanumeric() || "_-#".contains(c));
    let target = &text[before.len()..text.len() - after.len()];
    // The way to a package or a checkout is no part of the citation.
    let target = target.split_once(PACKAGE_DIRECTORY).map_or(target, |(_, page)| page);
    let target = target.find("docs/").map_or(target, |start| &target[start..]);
    let mut citation = Reference::new(line_at(text, dot), target);
    let name = citation.path.strip_suffix(EXTENSION)?.rsplit('/').next()?;
    let is_other_site = before.ends_with("http:") || before.ends_with("https:");
    if is_other_site || !name.starts_with(char::is_uppercase) {
        return None;
    }
    citation.anchor = citation.anchor.or_else(|| title_at_end(before).as_deref().map(anchor));
    Some(citation)
}

/// Returns the title if `text` ends with `"TITLE" in` or `"TITLE" of`.
fn title_at_end(text: &str) -> Option<String> {
    let mut parts = text.rsplit('"').map(words);
    parts.next().filter(|word| word == "in" || word == "of")?;
    parts.next()
}

/// Joins the words of a comment or string that may span lines, without the marks between them.
fn words(text: &str) -> String {
    let words = text.split_whitespace().filter(|word| word.contains(char::is_alphanumeric));
    words.collect::<Vec<_>>().join(" ")
}
