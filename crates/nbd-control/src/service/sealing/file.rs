//! The file of the sealing key.

use std::io::{self, ErrorKind};

use std::path::{Path, PathBuf};

use nbd_api::enrolment::Secret;
use nbd_api_client::read_small_file;
use nbd_sys::whole_file::{self, Options};

/// As hexadecimal digits, these are 128 bits.
const CHARS_MIN: usize = 32;

/// Why the file of `--sealing-key` is unusable.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the sealing key {}: {problem}", path.display())]
pub struct SealingKeyError {
    path: PathBuf,
    problem: String,
}

/// Returns `None` if the directory exists, but not the file. Ignores all that editors add.
pub(super) fn read(path: &Path) -> Result<Option<Secret>, SealingKeyError> {
    let unusable = |problem| SealingKeyError { path: path.to_owned(), problem };
    let text = match read_small_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound && directory(path).is_dir() => {
            return Ok(None);
        }
        text => text.map_err(|error| unusable(error.to_string()))?,
    };
    let text = String::from_iter(text.trim_start_matches('\u{feff}').split_whitespace());
    if text.chars().count() < CHARS_MIN {
        return Err(unusable(format!(
            "it needs at least {CHARS_MIN} characters, such as those of `openssl rand -hex 32`"
        )));
    }
    Ok(Some(Secret(text)))
}

/// Writes a random key atomically and durably.
pub(super) fn create(path: &Path) -> io::Result<()> {
    let line = format!("{}\n", nbd_ca::new_secret().0);
    match whole_file::write(path, line.as_bytes(), Options::NEW_SECRET) {
        // Another process has started at the same time, and its key counts.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        written => written,
    }
}

fn directory(path: &Path) -> PathBuf {
    path.with_file_name(".")
}
