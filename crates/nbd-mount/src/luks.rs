//! The LUKS2 layer between a device and its file system. `cryptsetup` does all cryptography.
//!
//! - `cryptsetup`: the command lines, and the memory files that carry keys.
//! - `header`: a checked copy of a volume's header. `slots`: finds and changes its keys.
//! - `mapping`: the kernel's decrypted view of a device.
//! - `permits`: limits the memory of key derivations.

mod cryptsetup;
mod header;
mod mapping;
mod permits;
mod slots;
#[cfg(test)]
mod tests;

use nbd_attach::Migration;
use tracing::warn;

pub(crate) use self::cryptsetup::PROGRAM;
pub use self::cryptsetup::require_support;
use self::header::Header;
pub(crate) use self::mapping::Mapping;
use crate::disk::Disk;
use crate::file_system::Background;
use crate::limits::{BLOCK_BYTES, SECTOR_BYTES};
use crate::{Attached, Error, FileSystem, Keys, Mounter, format};

/// What a call may write to the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writes {
    Nothing,
    Keys,
    /// A blank volume also gets a header and, unless it is raw, this file system.
    KeysAndFormat(Option<FileSystem>),
}

/// What [`Mounter::unlock`] has done.
#[derive(Debug, Default)]
pub(crate) struct Unlocked {
    pub(crate) is_formatted: bool,
    /// Why an earlier key may still open the volume.
    pub(crate) key_change_error: Option<Error>,
}

impl Mounter {
    /// Gives the device its mapping. If it has one, the keys are still checked and changed.
    pub(crate) fn unlock(
        &self,
        attached: &Attached,
        keys: &Keys,
        wanted: Writes,
    ) -> Result<Unlocked, Error> {
        let Attached { device, target, .. } = attached;
        let writes = wanted.limited(target.read_only, target.migration);
        let (disk, mapping) = (Disk::lock(device.to_string())?, Mapping::of(*device));
        // Another machine may have changed the header since this device last read it.
        disk.drop_cache()?;
        let is_formatted = format::ensure_header(
            &disk,
            writes,
            || self.is_blank(attached),
            |file_system| make(&disk, mapping, keys, file_system),
        )?;
        let header = Header::read(&disk)?;
        let is_open = mapping.path().is_some();
        let fit = slots::find(&header, keys, |key, slot| {
            if is_open {
                header.opens(&disk, key, slot)
            } else {
                mapping.open(&disk, &header, key, slot, target.read_only)
            }
        })?;
        if let Err(error) = mapping.grow(&disk) {
            warn!(volume = target.volume, %error, "the mapping keeps its old size");
        }
        // A change needs space. On a full cluster, users must still reach their files.
        let change = (writes != Writes::Nothing).then(|| slots::change(&disk, &header, keys, fit));
        let key_change_error = change.and_then(Result::err).inspect(|error| {
            warn!(volume = target.volume, %error, "an earlier key may still open the volume");
        });
        Ok(Unlocked { is_formatted, key_change_error })
    }
}

impl Writes {
    /// The first write of an incoming device would take the volume from a virtual machine.
    fn limited(self, read_only: bool, migration: Migration) -> Self {
        if read_only || migration == Migration::Incoming { Self::Nothing } else { self }
    }
}

/// Ends without a mapping, so that all writes are stored before the marker is erased.
fn make(
    disk: &Disk,
    mapping: Mapping,
    keys: &Keys,
    file_system: Option<FileSystem>,
) -> Result<(), Error> {
    // The lock waits for the `mkfs` of a killed driver. Usually there is no mapping to lock.
    drop(mapping.lock());
    mapping.close()?;
    let Some(file_system) = file_system else {
        return cryptsetup::format(disk, &keys.current, SECTOR_BYTES);
    };
    cryptsetup::format(disk, &keys.current, BLOCK_BYTES as u64)?;
    let header = Header::read(disk)?;
    slots::find(&header, keys, |key, slot| mapping.open(disk, &header, key, slot, false))?;
    drop(header);
    let decrypted = mapping.lock()?;
    file_system.make(&decrypted, Background::Noise)?;
    decrypted.sync()?;
    drop(decrypted);
    mapping.close()
}
