//! The key files of repositories.
//!
//! A link in the state directory remembers the key file of a location. It is no copy of the key.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::symlink;
use std::path::{self, Path, PathBuf};

use anyhow::{Context as _, Result};
use nbd_backup::Key;
use nbd_backup::store::Location;
use nbd_copy::export::directory_of;
use nbd_sys::whole_file::{self, Options};

use xxhash_rust::xxh3::xxh3_128;

use crate::failure::Failure;
use crate::user_dirs::state_directory;

/// Far more than a key with white space needs. The path may name a disk image by mistake.
const FILE_BYTES_MAX: u64 = 4096;

pub(crate) fn read(path: &Path) -> Result<Key, Failure> {
    let unusable = |why: &dyn std::error::Error| {
        Failure::usage(format!("cannot use the key file {}: {why}", path.display()))
    };
    let mut content = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut content))
        .map_err(|error| unusable(&error))?;
    Key::parse(&content).map_err(|error| unusable(&error))
}

/// Writes a new key into a new file.
pub(crate) fn create(path: &Path) -> Result<Key> {
    let key = Key::generate();
    write(path, &key).map(|()| key)
}

/// Durably writes a key that only its owner can read. Never replaces a file.
pub(crate) fn write(path: &Path, key: &Key) -> Result<()> {
    whole_file::write(path, key.to_file().as_bytes(), Options::NEW_SECRET)
        .with_context(|| format!("create the key file {}", path.display()))
}

pub(crate) fn remember(location: &Location, key_file: &Path) -> Result<()> {
    let link = link(location, location.endpoint())?;
    let about = || format!("create {}", link.display());
    fs::create_dir_all(directory_of(&link)).with_context(about)?;
    // If an old link stays, the next step reports it.
    let _ = fs::remove_file(&link);
    symlink(path::absolute(key_file)?, &link).with_context(about)
}

/// The key file with which this user has created the repository.
pub(crate) fn remembered(location: &Location) -> Option<PathBuf> {
    // Older releases named the link after this variable alone.
    let endpoints = [location.endpoint(), std::env::var("AWS_ENDPOINT_URL").ok()];
    endpoints.into_iter().find_map(|endpoint| link(location, endpoint).ok()?.read_link().ok())
}

fn link(location: &Location, endpoint: Option<String>) -> Result<PathBuf> {
    let name = match location {
        // The directory may be missing, so links in its path cannot be resolved.
        Location::Directory(dir) => {
            PathBuf::from_iter(path::absolute(dir)?.components()).display().to_string()
        }
        Location::S3 { .. } => format!("{location}\0{}", endpoint.unwrap_or_default()),
    };
    Ok(state_directory()?.join(format!("repository-{:032x}.key", xxh3_128(name.as_bytes()))))
}
