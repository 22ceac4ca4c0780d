//! Labels on the command line and in the output.

use std::collections::BTreeMap;
use std::str::FromStr;

use nbd_api::Labels;

use crate::api::Url;
use crate::human;
use crate::output::Cell;

/// A label, as `key=value`.
#[derive(Debug, Clone)]
pub(crate) struct Label {
    pub(crate) key: String,
    pub(crate) value: String,
}

impl FromStr for Label {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => {
                Ok(Self { key: key.to_owned(), value: value.to_owned() })
            }
            _ => Err("expected KEY=VALUE".to_owned()),
        }
    }
}

/// Restricts a list to the items that have all of `labels`.
pub(crate) fn select(url: Url, labels: &[Label]) -> Url {
    labels.iter().fold(url, |url, Label { key, value }| url.with("label", format!("{key}={value}")))
}

/// The labels of a merge patch, in which null removes a label.
pub(crate) fn changes(set: Vec<Label>, remove: Vec<String>) -> BTreeMap<String, Option<String>> {
    let set = set.into_iter().map(|label| (label.key, Some(label.value)));
    remove.into_iter().map(|key| (key, None)).chain(set).collect()
}

/// Formats each label as `key=value`.
pub(crate) fn texts(labels: &Labels) -> Vec<String> {
    let pair = |(key, value): (&String, &String)| {
        format!("{}={}", human::visible(key), human::visible(value))
    };
    labels.iter().map(pair).collect()
}

/// All labels in one word, for a sentence.
pub(crate) fn summary(labels: &Labels) -> String {
    if labels.is_empty() { "none".to_owned() } else { texts(labels).join(",") }
}

/// The labels in a list. The cell is never empty, so that scripts can count the later columns.
pub(crate) fn cell(labels: &Labels) -> Cell {
    if labels.is_empty() { Cell::none() } else { texts(labels).join(",").into() }
}
