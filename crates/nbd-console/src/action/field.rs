//! The fields of a form.

/// How a user enters a value.
#[derive(Debug)]
pub(crate) enum Control {
    Required,
    Optional,
    /// An optional size, whose help ends with the default of the cluster.
    NewSize,
    /// Holds the number of rows.
    Lines(u8),
    /// No page shows the value again.
    Secret,
    Hidden,
    Check,
    /// Holds the value and the text of each option.
    Choice(&'static [(&'static str, &'static str)]),
    /// One of the nodes that the page offers. Holds the text for a page without any.
    Node(&'static str),
}

/// A field. With its name in the control API, it also shows the API's errors.
#[derive(Debug)]
pub(crate) struct Field {
    pub(crate) name: &'static str,
    pub(crate) control: Control,
    pub(crate) label: &'static str,
    pub(crate) help: &'static str,
}

pub(super) const fn field(
    name: &'static str,
    control: Control,
    label: &'static str,
    help: &'static str,
) -> Field {
    Field { name, control, label, help }
}

pub(super) const LABELS: Field =
    field("labels", Control::Lines(3), "Labels (optional)", "One key=value on each line.");
