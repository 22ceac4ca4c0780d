//! A profile in the files of the AWS command line: `~/.aws/config` and `~/.aws/credentials`.
//!
//! `object_store` reads no profiles, and libraries for INI files lack their indented subsections.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use super::variables::{Value, Variables};
use crate::store::StoreError;
use crate::store::limits::PROFILE_FILE_BYTES_MAX;

/// Where a profile is.
#[derive(Clone, Debug)]
pub(super) struct ProfileFiles {
    /// `None` selects the profile `default`, which need not exist.
    pub(super) name: Option<String>,
    config: Option<PathBuf>,
    credentials: Option<PathBuf>,
}

/// The settings of a profile.
#[derive(Default)]
pub(super) struct Profile {
    pub(super) name: String,
    values: Section,
}

/// The values by key. That of a subsection is `s3.addressing_style`, for example.
type Section = BTreeMap<String, String>;

impl ProfileFiles {
    pub(super) fn find(variables: Variables<'_>) -> Result<Self, StoreError> {
        let home = variables.0("HOME").filter(|home| !home.is_empty()).map(PathBuf::from);
        let path = |variable, default: &str| {
            let path = variables.0(variable).filter(|path| !path.is_empty());
            let path = PathBuf::from(path.unwrap_or_else(|| default.into()));
            match path.strip_prefix("~") {
                Ok(rest) => Some(home.as_ref()?.join(rest)),
                Err(_) => Some(path),
            }
        };
        Ok(Self {
            name: variables.first(&["AWS_PROFILE", "AWS_DEFAULT_PROFILE"])?.map(|name| name.text),
            config: path("AWS_CONFIG_FILE", "~/.aws/config"),
            credentials: path("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials"),
        })
    }

    pub(super) fn read(&self) -> Result<Profile, StoreError> {
        let name = self.name.as_deref().unwrap_or("default");
        let mut config = read_sections(self.config.as_deref())?;
        // Later sections override earlier ones.
        let sections = [
            config.remove(name).filter(|_| name == "default"),
            config.remove(&format!("profile {name}")),
            read_sections(self.credentials.as_deref())?.remove(name),
        ];
        if name != "default" && sections.iter().all(Option::is_none) {
            let files = self.config.iter().chain(&self.credentials);
            let files = Vec::from_iter(files.map(|file| format!(" in {}", file.display())));
            return Err(StoreError::settings(format!(
                "there is no profile {name:?}{}; check AWS_PROFILE",
                files.join(" or")
            )));
        }
        let mut values: Section = sections.into_iter().flatten().flatten().collect();
        let services =
            values.get("services").and_then(|it| config.remove(&format!("services {it}")));
        values.extend(services.unwrap_or_default());
        Ok(Profile { name: name.to_owned(), values })
    }
}

impl Profile {
    /// The first of these keys that has a value.
    pub(super) fn first(&self, keys: &[&str]) -> Result<Option<Value>, StoreError> {
        let read = |key: &&str| {
            let source = format!("{key} of the profile {:?}", self.name);
            Value::new(self.values.get(*key)?, source).transpose()
        };
        keys.iter().find_map(read).transpose()
    }
}

/// A missing file has no sections.
fn read_sections(path: Option<&Path>) -> Result<BTreeMap<String, Section>, StoreError> {
    let Some(path) = path else { return Ok(BTreeMap::new()) };
    let mut content = Vec::new();
    let read = |file: File| file.take(PROFILE_FILE_BYTES_MAX + 1).read_to_end(&mut content);
    let sections = match File::open(path).and_then(read) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(error) => Err(error.to_string()),
        Ok(length) if length as u64 > PROFILE_FILE_BYTES_MAX => Err("it is too large".to_owned()),
        Ok(_) if content.contains(&0) => Err("save it as text in UTF-8".to_owned()),
        Ok(_) => parse(&String::from_utf8_lossy(&content)),
    };
    sections.map_err(|cause| {
        StoreError::settings(format!("cannot read the profiles in {}: {cause}", path.display()))
    })
}

fn parse(text: &str) -> Result<BTreeMap<String, Section>, String> {
    let (mut sections, mut title) = (BTreeMap::<String, Section>::new(), String::new());
    // The last key that was not in a subsection, and its indentation.
    let mut outer: Option<(String, usize)> = None;
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let (indentation, line) = (line.len() - line.trim_start().len(), without_comment(line));
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            let words = name.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
            (title, outer) = (Vec::from_iter(words).join(" "), None);
            sections.entry(title.clone()).or_default();
        } else if let Some((key, value)) = line.split_once(['=', ':']) {
            let mut key = key.trim().to_ascii_lowercase();
            match &outer {
                Some((outer, depth)) if indentation > *depth => key = format!("{outer}.{key}"),
                _ => outer = value.trim().is_empty().then(|| (key.clone(), indentation)),
            }
            sections.entry(title.clone()).or_default().insert(key, value.trim().to_owned());
        } else if !line.is_empty() && indentation == 0 {
            return Err(format!("line {number} is neither [PROFILE] nor KEY = VALUE"));
        }
    }
    Ok(sections)
}

/// Within a word, `#` and `;` start no comment.
fn without_comment(line: &str) -> &str {
    let mut marks = line.match_indices(['#', ';']).map(|(at, _)| &line[..at]);
    marks.find(|it| it.is_empty() || it.ends_with([' ', '\t', ']'])).unwrap_or(line).trim()
}
