//! Labels on the command line and in the output.

use std::collections::BTreeMap;
use std::str::FromStr;

use nbd_api::Labels;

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

/// The options that select the items of a list by their labels.
#[derive(Debug, clap::Args)]
pub(crate) struct Selector {
    /// List only those with this label. Repeat the option to require several labels.
    #[arg(long = "label", short = 'l', visible_alias = "selector", value_name = "KEY=VALUE")]
    labels: Vec<Label>,
    /// The form that Docker has for --label.
    #[arg(long, short, hide = true, value_name = "FILTER", value_parser = label_filter)]
    filter: Vec<Label>,
}

impl Selector {
    pub(crate) fn labels(self) -> Vec<Label> {
        [self.labels, self.filter].concat()
    }
}

/// The arguments of a command `label`.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub(crate) struct LabelChanges {
    /// The labels to set.
    #[arg(value_name = "KEY=VALUE")]
    pairs: Vec<Label>,
    /// A label to set, as for `nbdctl volume set`.
    #[arg(long = "label", short = 'l', value_name = "KEY=VALUE")]
    labels: Vec<Label>,
    /// A label to remove. Repeat the option for several labels.
    #[arg(long, value_name = "KEY")]
    unlabel: Vec<String>,
}

impl LabelChanges {
    pub(crate) fn patch(self) -> BTreeMap<String, Option<String>> {
        changes([self.pairs, self.labels].concat(), self.unlabel)
    }
}

fn label_filter(text: &str) -> Result<Label, &'static str> {
    let label = text.strip_prefix("label=").and_then(|label| label.parse().ok());
    label.ok_or("expected label=KEY=VALUE; `nbdctl volume list --prefix TEXT` selects by name")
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
