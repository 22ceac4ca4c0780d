//! The keys of an encrypted volume, from a Secret, a directory or a file.

use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use crate::limits::{KEY_BYTES_MAX, KEY_BYTES_MIN, PREVIOUS_KEYS_MAX};

const CURRENT: &str = "key";

/// The key of a volume, and the earlier keys that it replaces. `Debug` shows none of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keys {
    pub(crate) current: Key,
    /// Each differs from `current`, whose slot would otherwise be removed.
    pub(crate) previous: Vec<Key>,
}

/// Why keys are not usable. No message has a part of a key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("the entry \"key\" is missing")]
    Missing,
    #[error("{0:?} must have {KEY_BYTES_MIN} to {KEY_BYTES_MAX} bytes: use `openssl rand -hex 32`")]
    Length(String),
    #[error("cannot read the key {}: {cause}", .path.display())]
    File { path: PathBuf, cause: io::Error },
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Key(pub(crate) Vec<u8>);

impl Keys {
    /// Asks `entry` for `key`, and for `previous-1` to `previous-8`.
    ///
    /// # Errors
    /// `key` is missing, or an entry is too short or too long.
    pub fn from_entries<'a>(entry: impl Fn(&str) -> Option<&'a [u8]>) -> Result<Self, KeyError> {
        let current = Key::parse(CURRENT, entry(CURRENT).ok_or(KeyError::Missing)?)?;
        Self::new(current, |name| entry(name).map(|bytes| Key::parse(name, bytes)).transpose())
    }

    /// Reads a file with one key, or a directory with a file for each entry.
    ///
    /// # Errors
    /// A file cannot be read, or is too short or too long.
    pub fn read(path: &Path) -> Result<Self, KeyError> {
        if !path.is_dir() {
            return Ok(Self { current: Key::read(path)?, previous: Vec::new() });
        }
        Self::new(Key::read(&path.join(CURRENT))?, |name| match Key::read(&path.join(name)) {
            Err(KeyError::File { cause, .. }) if cause.kind() == ErrorKind::NotFound => Ok(None),
            key => key.map(Some),
        })
    }

    fn new(
        current: Key,
        entry: impl Fn(&str) -> Result<Option<Key>, KeyError>,
    ) -> Result<Self, KeyError> {
        let mut previous = Vec::new();
        for number in 1..=PREVIOUS_KEYS_MAX {
            previous.extend(entry(&format!("previous-{number}"))?.filter(|key| *key != current));
        }
        Ok(Self { current, previous })
    }
}

impl Key {
    /// Removes what editors add, so that the key also works at the prompt of `cryptsetup`.
    fn parse(name: &str, bytes: &[u8]) -> Result<Self, KeyError> {
        let line = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
        let key = line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n")).unwrap_or(line);
        if !(KEY_BYTES_MIN..=KEY_BYTES_MAX).contains(&key.len()) {
            return Err(KeyError::Length(name.to_owned()));
        }
        Ok(Self(key.to_vec()))
    }

    fn read(path: &Path) -> Result<Self, KeyError> {
        let mut bytes = Vec::new();
        // A file that is cut off here is still too long.
        File::open(path)
            .and_then(|file| file.take(2 * KEY_BYTES_MAX as u64).read_to_end(&mut bytes))
            .map_err(|cause| KeyError::File { path: path.to_owned(), cause })?;
        Self::parse(&path.to_string_lossy(), &bytes)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("hidden")
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const KEY: &str = " 123456789abcde ";

    fn parse(text: &str) -> Result<Keys, KeyError> {
        Keys::from_entries(|name| (name == "key").then_some(text.as_bytes()))
    }

    #[test]
    fn only_a_bom_and_one_line_end_are_removed() {
        for text in [KEY.to_owned(), format!("{KEY}\n"), format!("\u{feff}{KEY}\r\n")] {
            assert_eq!(parse(&text).unwrap().current.0, KEY.as_bytes());
        }
        assert_eq!(parse(&format!("{KEY}\n\n")).unwrap().current.0.len(), KEY.len() + 1);
    }

    #[test]
    fn a_key_has_16_to_512_bytes() {
        for (length, is_valid) in [(0, false), (15, false), (16, true), (512, true), (513, false)] {
            assert_eq!(parse(&("x".repeat(length) + "\n")).is_ok(), is_valid, "{length}");
        }
        assert!(matches!(Keys::from_entries(|_| None), Err(KeyError::Missing)));
        assert!(matches!(Keys::read(Path::new("/dev/zero")), Err(KeyError::Length(_))));
    }

    #[test]
    fn no_text_shows_a_key() {
        assert_eq!(format!("{:?}", parse(KEY).unwrap()), "Keys { current: hidden, previous: [] }");
        let error = parse("sesame").unwrap_err();
        assert!(!format!("{error} {error:?}").contains("sesame"));
    }

    #[test]
    fn a_directory_has_the_earlier_keys_that_differ_from_the_current_one() {
        let directory = tempfile::tempdir().unwrap();
        let (path, old) = (directory.path(), "an earlier long key");
        assert!(matches!(Keys::read(path), Err(KeyError::File { .. })));
        for (name, key) in [("key", KEY), ("previous-2", KEY), ("previous-8", old)] {
            fs::write(path.join(name), key).unwrap();
        }
        assert_eq!(Keys::read(path).unwrap().previous, [Key(old.into())]);
        assert_eq!(Keys::read(&path.join("key")).unwrap(), parse(KEY).unwrap());
        fs::write(path.join("previous-1"), "short").unwrap();
        assert!(Keys::read(path).unwrap_err().to_string().contains("previous-1"));
    }
}
