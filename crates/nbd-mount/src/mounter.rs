//! Mounts, grows and unmounts the file system of a volume.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tracing::warn;

use crate::disk::Disk;
use crate::file_system::Superblock;
use crate::limits::BLOCK_BYTES;
use crate::luks::{self, Mapping, Writes};
use crate::mounts::{self, Mount};
use crate::{Attached, Error, FileSystem, Keys, Mounter, format};

/// How to mount a volume. The type has no `Debug`, because `flags` can contain secrets.
#[derive(Clone, Default)]
pub struct MountOptions {
    pub file_system: FileSystem,
    /// Attaches as a reader, which any number of machines may do.
    pub read_only: bool,
    /// Options for `mount -o`.
    pub flags: Vec<String>,
    /// How long to wait for a server, or for another writer to lose the volume.
    pub retry_for: Duration,
}

impl Mounter {
    /// Mounts an existing volume at `path`. Formats it if it has no data, and grows its file system
    /// if that is smaller. Replaces a failed device or file system that nothing uses.
    ///
    /// # Errors
    /// The volume is missing, has another writer or has other content, or `path` is occupied.
    pub fn mount(&self, volume: &str, path: &Path, options: &MountOptions) -> Result<(), Error> {
        self.mount_with_keys(volume, path, options, None)
    }

    /// As [`Self::mount`]. With keys, the volume must be encrypted or blank. Without keys, it must
    /// not be encrypted.
    ///
    /// # Errors
    /// Also if no key fits.
    pub fn mount_with_keys(
        &self,
        volume: &str,
        path: &Path,
        options: &MountOptions,
        keys: Option<&Keys>,
    ) -> Result<(), Error> {
        let MountOptions { file_system, read_only, .. } = *options;
        if keys.is_some() {
            luks::require_support()?;
        }
        let must_start_anew = match self.mounted_at(volume, path)? {
            // An interrupted replay can have left a writable device, with or without its mount.
            None if read_only => true,
            // A new mount would share the stopped file system of the remaining ones.
            None => self.mounts_of(volume)?.iter().any(Mount::has_stopped),
            Some((mount, attached)) => {
                let is_replay = read_only && !attached.target.read_only && mount.is_read_only();
                let has_other_rights = attached.target.read_only != read_only && !is_replay;
                if has_other_rights || mount.kind != file_system.to_string() {
                    return Err(Error::Occupied(mount.point));
                }
                is_replay || attached.failure(Some(&mount)).is_some()
            }
        };
        if must_start_anew {
            self.unmount(volume, path)?;
        }
        match self.attach_and_mount(volume, read_only, path, options, keys) {
            // The clone of a mounted volume has its newest data in the journal. Only a writable
            // device can replay that, and a read-only mount does so.
            Err(Error::Program { program, .. }) if read_only && program != luks::PROGRAM => {
                self.attach_and_mount(volume, false, path, options, keys)?;
                self.unmount(volume, path)?;
                self.attach_and_mount(volume, true, path, options, keys)
            }
            mounted => mounted,
        }
    }

    fn attach_and_mount(
        &self,
        volume: &str,
        as_reader: bool,
        path: &Path,
        options: &MountOptions,
        keys: Option<&Keys>,
    ) -> Result<(), Error> {
        let attached =
            self.attach_with(volume, as_reader, BLOCK_BYTES as u64, options.retry_for)?;
        let writes = if options.read_only {
            Writes::Nothing
        } else {
            Writes::KeysAndFormat(Some(options.file_system))
        };
        let unlocked = keys.map(|keys| self.unlock(&attached, keys, writes));
        unlocked
            .transpose()
            .and_then(|_| self.mount_device(&attached, path, options, keys))
            .inspect_err(|_| self.undo_attach(&attached))
    }

    /// An encrypted volume must have its mapping.
    pub(crate) fn mount_device(
        &self,
        attached: &Attached,
        path: &Path,
        options: &MountOptions,
        keys: Option<&Keys>,
    ) -> Result<(), Error> {
        let MountOptions { file_system, read_only, .. } = *options;
        let disk = lock_content(attached, keys.is_some())?;
        if mounts::at(path)?.is_none_or(|mount| mount.device() != Some(attached.device)) {
            if !disk.is_claimed() {
                if keys.is_some() {
                    format::require(&disk, file_system)?;
                } else {
                    format::ensure(&disk, file_system, read_only, || self.is_blank(attached))?;
                }
                if !read_only {
                    file_system.check(&disk)?;
                }
            }
            fs::create_dir_all(path).map_err(Error::file(path))?;
            let mut flags = vec![file_system.mount_option()];
            flags.extend(options.flags.iter().flat_map(|flag| flag.split(',')));
            // Without `-w`, a refused mount is repeated as a read-only one, and counts as success.
            let mode = if read_only || flags.contains(&"ro") { "-r" } else { "-w" };
            let arguments = ["-t", &file_system.to_string(), "-o", &flags.join(","), mode];
            disk.run(Command::new("mount").args(arguments).arg(&disk.path).arg(path))?;
        }
        // Growth needs space. On a full cluster, users must still reach their files to delete some.
        if let Err(error) = grow_file_system(attached, &disk) {
            warn!(volume = attached.target.volume, %error, "the file system keeps its old size");
        }
        Ok(())
    }

    /// Gives the devices and the file system of a volume its present size, and returns that size.
    ///
    /// # Errors
    /// The volume has no connected device, or the file system cannot grow.
    pub fn grow(&self, volume: &str) -> Result<u64, Error> {
        let mut size = Err(Error::NotAttached);
        for attached in self.devices(volume)? {
            let working = attached.clone().unless_failed(None);
            let grown = working.and_then(|it| self.grow_device(it.device));
            // The device that a virtual machine has left must not keep its new one from growing.
            let has_left = |error: &Error| attached.has_failed() || error.refusal().is_some();
            if attached.is_migratable() && grown.as_ref().is_err_and(has_left) {
                size = size.or(grown);
                continue;
            }
            size = Ok(grown?);
            Self::grow_content(&attached)?;
        }
        size
    }

    /// Gives the mapping and the mounted file system of a device its size.
    pub(crate) fn grow_content(attached: &Attached) -> Result<(), Error> {
        let is_encrypted = attached.has_mapping();
        if is_encrypted {
            Mapping::of(attached.device).grow(&Disk::lock(attached.device.to_string())?)?;
        }
        if writable_mount(attached)?.is_some() {
            grow_file_system(attached, &lock_content(attached, is_encrypted)?)?;
        }
        Ok(())
    }

    /// Unmounts the volume if it is mounted at `path`, and detaches its devices.
    ///
    /// # Errors
    /// The volume is in use, or `path` has another mount.
    pub fn unmount(&self, volume: &str, path: &Path) -> Result<(), Error> {
        self.unmount_only(volume, path)?;
        let detach = || self.devices(volume)?.iter().try_for_each(|it| self.detach_device(it));
        match detach() {
            // A container that sees the machine's files, such as a monitor, has a copy of the
            // mount. The kernel drops it with its mount point. Open files still keep the device.
            Err(Error::Attach(nbd_attach::Error::Mounted(_))) if fs::remove_dir(path).is_ok() => {
                fs::create_dir(path).map_err(Error::file(path))?;
                detach()
            }
            detached => detached,
        }
    }

    /// The mount at `path` with its device, if `path` is a mount point.
    ///
    /// # Errors
    /// The mount is not one of `volume`.
    pub fn mounted_at(
        &self,
        volume: &str,
        path: &Path,
    ) -> Result<Option<(Mount, Attached)>, Error> {
        let Some(mount) = mounts::at(path)? else { return Ok(None) };
        match self.devices(volume)?.into_iter().find(|it| Some(it.device) == mount.device()) {
            Some(attached) => Ok(Some((mount, attached))),
            None => Err(Error::Occupied(mount.point)),
        }
    }

    /// All mounts of the volume's file system and of its device files.
    ///
    /// # Errors
    /// The mount table or the state directory cannot be read.
    pub fn mounts_of(&self, volume: &str) -> Result<Vec<Mount>, Error> {
        let (devices, mut mounts) = (self.devices(volume)?, mounts::all()?);
        mounts.retain(|mount| devices.iter().any(|it| Some(it.device) == mount.device()));
        Ok(mounts)
    }

    /// A lazy unmount would hide a file system that still writes, so this fails while it is busy.
    pub(crate) fn unmount_only(&self, volume: &str, path: &Path) -> Result<(), Error> {
        // The `mount` of a killed driver can end after that of the retry, so mounts can be stacked.
        while let Some(mount) = mounts::at(path)? {
            // After a forced detach, a device belongs to no volume, and its mount must still go.
            let Some(device) = mount.device() else { return Err(Error::Occupied(mount.point)) };
            let owner = self.volume_of(device)?;
            if owner.as_ref().is_some_and(|owner| owner != volume) {
                return Err(Error::Occupied(mount.point));
            }
            // A step of a trim keeps the mount busy.
            let _point = self.points.lock(&mount.point.to_string_lossy());
            if owner.is_some() {
                mount.remove()?;
            } else {
                mount.remove_detached()?;
            }
        }
        Ok(())
    }
}

/// The disk that holds the file system: the device, or its mapping.
pub(crate) fn lock_content(attached: &Attached, is_encrypted: bool) -> Result<Disk, Error> {
    if is_encrypted {
        Mapping::of(attached.device).lock()
    } else if attached.has_mapping() {
        Err(Error::NoKey)
    } else {
        Disk::lock(attached.device.to_string())
    }
}

fn grow_file_system(attached: &Attached, disk: &Disk) -> Result<(), Error> {
    let Some(mount) = writable_mount(attached)? else { return Ok(()) };
    Superblock::parse(&disk.read(0)?).ok_or(Error::UnknownData)?.grow(disk, &mount.point)
}

pub(crate) fn writable_mount(attached: &Attached) -> Result<Option<Mount>, Error> {
    let mut own = mounts::all()?.into_iter().filter(|it| it.device() == Some(attached.device));
    Ok(own.find(|mount| !mount.is_raw() && !mount.is_read_only()))
}
