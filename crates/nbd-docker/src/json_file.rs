//! JSON files that a crash leaves either old or new.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, Result};
use nbd_sys::whole_file::{self, Options, Rights};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A missing file has the default value.
pub(crate) fn read<T: DeserializeOwned + Default>(path: &Path) -> Result<T> {
    match fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
        value => value.with_context(|| format!("cannot read {}", path.display())),
    }
}

pub(crate) fn write(path: &Path, value: &impl Serialize) -> Result<()> {
    let options = Options::replacing(Rights::Mode(0o600));
    let written = whole_file::write(path, &serde_json::to_vec(value)?, options);
    written.with_context(|| format!("cannot write {}", path.display()))
}
