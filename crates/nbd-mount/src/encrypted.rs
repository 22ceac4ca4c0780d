//! The calls that attach and show encrypted volumes. None of them shows a device without its
//! mapping, because its user would then store plain text.

use std::path::Path;
use std::time::Duration;

use crate::bind::bind_file;
use crate::luks::{self, Mapping, Writes};
use crate::{Attached, Error, Keys, Mounter, mounts};

impl Mounter {
    /// As [`Self::attach`], and opens the mapping. A blank volume gets a header.
    ///
    /// # Errors
    /// Also if no key fits, or the volume has plain content. No unused device remains.
    pub fn attach_encrypted(
        &self,
        volume: &str,
        read_only: bool,
        keys: &Keys,
        retry_for: Duration,
    ) -> Result<(), Error> {
        luks::require_support()?;
        self.unlock_raw(&self.attach(volume, read_only, retry_for)?, Some(keys))
    }

    /// As [`Self::attach_migratable`], and opens the mapping. Beside another writer, it writes
    /// neither a header nor a key.
    ///
    /// # Errors
    /// As [`Self::attach_encrypted`].
    pub fn attach_encrypted_migratable(
        &self,
        volume: &str,
        keys: &Keys,
        retry_for: Duration,
    ) -> Result<(), Error> {
        luks::require_support()?;
        let is_open = |it: &Attached| !it.has_failed() && it.has_mapping();
        // The virtual machine may have left this device, which then cannot read its header.
        if self.migratable_devices(volume)?.iter().any(is_open) {
            return Ok(());
        }
        self.unlock_raw(&self.last_device(volume, retry_for)?, Some(keys))
    }

    /// As [`Self::bind`].
    ///
    /// # Errors
    /// Also if the file system is not on a mapping.
    pub fn bind_encrypted(
        &self,
        volume: &str,
        from: &Path,
        to: &Path,
        read_only: bool,
    ) -> Result<(), Error> {
        refuse_plain(from)?;
        refuse_plain(to)?;
        self.bind(volume, from, to, read_only)
    }

    /// As [`Self::bind_device`], but shows the mapping. Only the first reader of a volume that was
    /// attached for writing needs `keys`, because it gets a new device.
    ///
    /// # Errors
    /// Also if keys are needed, and none fits.
    pub fn bind_encrypted_device(
        &self,
        volume: &str,
        to: &Path,
        read_only: bool,
        keys: Option<&Keys>,
    ) -> Result<(), Error> {
        refuse_plain(to)?;
        let attached = self.device_to_bind(volume, to, read_only)?;
        attached.map_or(Ok(()), |attached| self.bind_mapping(&attached, to, keys))
    }

    /// As [`Self::bind_migratable`], but shows the mapping. Only a new device needs `keys`.
    ///
    /// # Errors
    /// Also if keys are needed, and none fits.
    pub fn bind_encrypted_migratable(
        &self,
        volume: &str,
        to: &Path,
        keys: Option<&Keys>,
        retry_for: Duration,
    ) -> Result<(), Error> {
        if mounts::at(to)?.is_some() {
            return self.bind_encrypted_device(volume, to, false, keys);
        }
        self.bind_mapping(&self.last_device(volume, retry_for)?, to, keys)
    }

    fn bind_mapping(
        &self,
        attached: &Attached,
        to: &Path,
        keys: Option<&Keys>,
    ) -> Result<(), Error> {
        if !attached.has_mapping() {
            self.unlock_raw(attached, keys)?;
        }
        bind_file(Mapping::of(attached.device).path().ok_or(Error::NotAttached)?, to)
    }

    fn unlock_raw(&self, attached: &Attached, keys: Option<&Keys>) -> Result<(), Error> {
        let unlock = |keys| self.unlock(attached, keys, Writes::KeysAndFormat(None)).map(drop);
        keys.ok_or(Error::NoKey).and_then(unlock).inspect_err(|_| self.undo_attach(attached))
    }
}

fn refuse_plain(path: &Path) -> Result<(), Error> {
    match mounts::at(path)? {
        Some(mount) if mount.device().is_some() && !mount.is_encrypted() => {
            Err(Error::NotEncrypted)
        }
        _ => Ok(()),
    }
}
