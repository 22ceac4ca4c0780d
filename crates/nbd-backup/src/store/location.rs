//! The address of a repository, as users write it.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use super::directory::DirectoryStore;
use super::s3::{PortableSettings, S3Store, Settings, Variables};
use super::{Store, StoreError, refuse_remote};

/// Where a repository is: `s3://BUCKET/PREFIX`, or the path of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// A directory of this machine.
    Directory(PathBuf),
    /// A part of a bucket. The `AWS_` variables and profiles give the server and the credentials.
    S3 {
        /// The name of the bucket.
        bucket: String,
        /// The path within the bucket, without a first or last `/`. It may be empty.
        prefix: String,
    },
}

impl Location {
    /// Reads an argument of the command line. A directory's name need not be UTF-8.
    pub fn from_path(path: &Path) -> Result<Self, StoreError> {
        // These errors do not repeat the argument, because a URL may contain a password.
        let invalid = |problem: &str| {
            Err(StoreError::settings(format!("{problem}; write s3://BUCKET/PREFIX or a directory")))
        };
        let text = path.to_string_lossy();
        let Some((scheme, rest)) = text.split_once("://").filter(|url| !url.0.contains('/')) else {
            return match text.as_ref() {
                "" => invalid("the address of the repository is empty"),
                text if text.starts_with("s3:") => invalid("two slashes must follow `s3:`"),
                _ => Ok(Self::Directory(path.to_owned())),
            };
        };
        if !scheme.eq_ignore_ascii_case("s3") {
            return invalid("a server's URL is no repository, and belongs in AWS_ENDPOINT_URL");
        }
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if !bucket.starts_with(|c: char| c.is_ascii_alphanumeric())
            || !bucket.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        {
            return invalid("the name of a bucket consists of letters, digits, `-`, `.` and `_`");
        }
        match object_store::path::Path::parse(prefix) {
            Ok(prefix) if path.to_str().is_some() => {
                Ok(Self::S3 { bucket: bucket.to_owned(), prefix: prefix.into() })
            }
            _ => invalid("the prefix has an empty part, `.`, `..` or an unprintable character"),
        }
    }

    /// Opens the store, and sends no request. An S3 server's certificate must come from a CA of the
    /// system, or from one in the PEM file `ca_file`.
    pub fn open(&self, ca_file: Option<&Path>) -> Result<Arc<dyn Store>, StoreError> {
        Ok(match self {
            Self::Directory(path) => Arc::new(DirectoryStore::open(path)?),
            Self::S3 { bucket, prefix } => {
                Arc::new(S3Store::open(prefix, read_settings(bucket)?, ca_file)?)
            }
        })
    }

    /// Opens the store for a service, with the `settings` of a user. Errors repeat nothing from
    /// the body of an answer, and listings are bounded.
    pub fn open_with(&self, settings: &PortableSettings) -> Result<Arc<dyn Store>, StoreError> {
        let Self::S3 { bucket, prefix } = self else { return self.open(None) };
        let settings = settings.read(bucket, Variables(&|name| std::env::var_os(name)))?;
        Ok(Arc::new(S3Store::open(prefix, settings, None)?))
    }

    /// Like [`open_with`](Self::open_with), but for a user, whom no listing is too long for.
    pub fn open_for_user(&self, settings: &PortableSettings) -> Result<Arc<dyn Store>, StoreError> {
        let Self::S3 { bucket, prefix } = self else { return self.open(None) };
        let mut settings = settings.read(bucket, Variables(&|name| std::env::var_os(name)))?;
        settings.is_for_service = false;
        Ok(Arc::new(S3Store::open(prefix, settings, None)?))
    }

    /// Like [`open`](Self::open), but creates a missing directory. It creates no bucket, and
    /// no directory whose name [looks remote](refuse_remote).
    pub fn create(&self, ca_file: Option<&Path>) -> Result<Arc<dyn Store>, StoreError> {
        match self {
            Self::Directory(path) => {
                refuse_remote(path)?;
                Ok(Arc::new(DirectoryStore::create(path)?))
            }
            Self::S3 { .. } => self.open(ca_file),
        }
    }

    /// The URL of the S3 server, if valid settings name another one than Amazon's.
    #[must_use]
    pub fn endpoint(&self) -> Option<String> {
        let Self::S3 { bucket, .. } = self else { return None };
        read_settings(bucket).ok()?.endpoint
    }
}

impl FromStr for Location {
    type Err = StoreError;

    fn from_str(text: &str) -> Result<Self, StoreError> {
        Self::from_path(Path::new(text))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

fn read_settings(bucket: &str) -> Result<Settings, StoreError> {
    Settings::read(bucket, Variables(&|name| std::env::var_os(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_get_one_form() {
        for (text, shown) in [("s3://b/", "s3://b"), ("S3://b/ä b/%2F#/", "s3://b/ä b/%2F#")] {
            assert_eq!(text.parse::<Location>().unwrap().to_string(), shown);
        }
        assert_eq!("./a://b".parse::<Location>().unwrap(), Location::Directory("./a://b".into()));
    }

    #[test]
    fn a_mistyped_url_is_no_directory() {
        for text in
            ["", "s3://", "s3:/b", "s3://..", "s3://b/../c", "https://b/c", "s3://k:hunter2@b"]
        {
            let error = text.parse::<Location>().unwrap_err().to_string();
            assert!(error.contains("s3://BUCKET") && !error.contains("hunter2"), "{error}");
        }
    }
}
