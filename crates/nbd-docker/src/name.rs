//! The name of a Docker volume, or of a key.

use std::fmt;
use std::str::FromStr;

use anyhow::ensure;
use nbd_access::Project;

use crate::limits::NAME_BYTES_MAX;

/// A name that is safe in paths and export names. Docker checks names only for its own driver.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name(String);

impl Name {
    pub(crate) fn of_key(text: &str) -> anyhow::Result<Self> {
        ensure!(
            !text.contains(".."),
            "invalid name {text:?}: it must not contain two dots in a row"
        );
        text.parse()
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// The name of the volume in the cluster.
    pub(crate) fn in_project(&self, project: &Project) -> String {
        format!("{project}/{self}")
    }
}

impl FromStr for Name {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        ensure!(text.len() <= NAME_BYTES_MAX, "the name exceeds {NAME_BYTES_MAX} bytes");
        ensure!(
            text.starts_with(|first: char| first.is_ascii_alphanumeric())
                && text.chars().all(|it| it.is_ascii_alphanumeric() || "_.-".contains(it)),
            "invalid name {text:?}: use letters and digits, and after the first one also _ . -"
        );
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_leaves_its_directory_or_project() {
        let project = "docker".parse().unwrap();
        for text in ["db", "0_a.b-C", &"a".repeat(255)] {
            assert_eq!(
                text.parse::<Name>().unwrap().in_project(&project),
                format!("docker/{text}")
            );
        }
        for text in ["", "..", "a/b", "db@ro", "-f", "a b", "a\n", "höhe", &"a".repeat(256)] {
            assert!(text.parse::<Name>().is_err(), "{text:?}");
        }
    }
}
