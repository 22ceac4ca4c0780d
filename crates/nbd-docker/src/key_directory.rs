//! The keys of encrypted volumes. Each name has a directory with `key` and the earlier keys.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use nbd_api::{ENCRYPTION_LABEL, Volume};
use nbd_mount::Keys;

use crate::name::Name;

#[derive(Debug)]
pub(crate) struct KeyDirectory(pub(crate) PathBuf);

impl KeyDirectory {
    /// Reads the files each time, so that a new key needs no restart.
    pub(crate) fn read(&self, name: &Name) -> Result<Keys> {
        let path = self.0.join(name.as_str());
        Keys::read(&path).with_context(|| format!("this machine needs {}/key", path.display()))
    }

    /// `None` for a plain volume.
    pub(crate) fn of(&self, volume: &Volume) -> Result<Option<Keys>> {
        key_name(volume)?.map(|name| self.read(&name)).transpose()
    }
}

/// The label comes from the cluster, which must not choose other files of this machine.
pub(crate) fn key_name(volume: &Volume) -> Result<Option<Name>> {
    let name = volume.labels.get(ENCRYPTION_LABEL).map(|text| Name::of_key(text));
    name.transpose().with_context(|| format!("the label {ENCRYPTION_LABEL} names no key"))
}
