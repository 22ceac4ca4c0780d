//! The name of a project.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The name must fit into the organization of a certificate, and into the name of a label.
const NAME_BYTES_MAX: usize = 32;

/// A group of volumes, and of the certificates and tokens that may use them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Project(String);

/// A text that cannot name a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the name of a project has 1 to {NAME_BYTES_MAX} characters of A-Z a-z 0-9 . _ -")]
pub struct InvalidProject;

impl Project {
    /// The text with which the names of the project's volumes begin.
    #[must_use]
    pub fn prefix(&self) -> String {
        format!("{self}/")
    }

    pub(crate) fn contains(&self, volume: &str) -> bool {
        volume.split_once('/').is_some_and(|(project, _)| project == self.0)
    }
}

impl TryFrom<String> for Project {
    type Error = InvalidProject;

    fn try_from(name: String) -> Result<Self, InvalidProject> {
        (name.len() <= NAME_BYTES_MAX && is_word(&name)).then_some(Self(name)).ok_or(InvalidProject)
    }
}

impl FromStr for Project {
    type Err = InvalidProject;

    fn from_str(name: &str) -> Result<Self, InvalidProject> {
        name.to_owned().try_into()
    }
}

impl fmt::Display for Project {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Whether `text` can stand between two slashes in the name of a label.
pub(crate) fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"._-".contains(&it))
}
