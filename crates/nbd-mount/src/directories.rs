//! The mounts that a user makes.
//!
//! A driver owns all devices of its volumes, but a user may also have attached one for a virtual
//! machine. So a writer file in the state directory names the device that belongs to the mounts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nbd_attach::{AttachOptions, Target, WriterFile, WriterId};
use xxhash_rust::xxh3::xxh3_64;

use crate::devices::block_on;
use crate::limits::SECTOR_BYTES;
use crate::luks::{self, Unlocked, Writes};
use crate::mounter::lock_content;
use crate::{Attached, Error, FileSystem, Flags, Keys, MountOptions, Mounter, format, mounts};

/// Mounts volumes and snapshots of any cluster at directories.
#[derive(Debug)]
pub struct Directories {
    mounter: Mounter,
    writer_files: PathBuf,
}

/// What to mount, and how.
pub struct Request<'a> {
    /// Each new device gets a writer ID of its own.
    pub target: &'a Target,
    /// `None` takes the file system that the volume has, and ext4 for a blank one.
    pub file_system: Option<FileSystem>,
    /// Options for `mount -o`.
    pub flags: &'a [String],
    pub may_format: bool,
}

/// What a successful mount has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Unchanged,
    Mounted,
    Formatted(FileSystem),
    /// A read-only device cannot replay the journal, so the last changes are missing.
    WithoutJournal,
}

impl Directories {
    pub fn new(state_dir: &Path) -> Self {
        let flags = Flags { nbd: Vec::new(), state_dir: state_dir.to_owned() };
        Self { mounter: Mounter::new(flags, None), writer_files: state_dir.join("mounts") }
    }

    /// Mounts an existing volume. Replaces a mount whose device or file system has failed.
    ///
    /// # Errors
    /// As [`Mounter::mount`]. No new device remains.
    pub fn mount(&self, request: &Request<'_>, path: &Path) -> Result<Outcome, Error> {
        self.mount_with_keys(request, None, path).map(|(outcome, _)| outcome)
    }

    /// As [`Self::mount`]. With `keys`, the volume is encrypted, and the current key replaces the
    /// earlier ones even if the volume is already mounted. Also returns why that change has failed.
    ///
    /// # Errors
    /// Also if no key fits, or the volume has plain content.
    pub fn mount_with_keys(
        &self,
        request: &Request<'_>,
        keys: Option<&Keys>,
        path: &Path,
    ) -> Result<(Outcome, Option<Error>), Error> {
        let Target { volume, read_only, .. } = request.target;
        if keys.is_some() {
            luks::require_support()?;
        }
        let unlock = |attached: &Attached, writes| {
            keys.map_or_else(
                || Ok(Unlocked::default()),
                |keys| self.mounter.unlock(attached, keys, writes),
            )
        };
        // Another kind of mount, such as an empty tmpfs, is a directory like any other.
        if mounts::has_device(path)?
            && let Some((mount, attached)) = self.mounter.mounted_at(volume, path)?
        {
            let is_other_kind = request.file_system.is_some_and(|it| it.to_string() != mount.kind);
            if is_other_kind || attached.target.read_only != *read_only {
                return Err(Error::Occupied(mount.point));
            }
            if attached.failure(Some(&mount)).is_none() {
                // Such a command would also store a mount at boot that cannot work.
                if mount.is_encrypted() && keys.is_none() {
                    return Err(Error::NoKey);
                }
                return Ok((Outcome::Unchanged, unlock(&attached, Writes::Keys)?.key_change_error));
            }
            self.unmount(volume, path)?;
        }
        let attached = self.attach(request.target)?;
        let new = request.file_system.unwrap_or_default();
        let writes =
            if request.may_format { Writes::KeysAndFormat(Some(new)) } else { Writes::Keys };
        let mount = |Unlocked { is_formatted, key_change_error }| {
            let outcome = self.mount_device(&attached, request, keys, path)?;
            Ok((if is_formatted { Outcome::Formatted(new) } else { outcome }, key_change_error))
        };
        // The first error explains more than a second one.
        unlock(&attached, writes)
            .and_then(mount)
            .inspect_err(|_| drop(self.mounter.detach_device(&attached)))
    }

    /// Gives the writable mount at `path` the size of its volume. Returns that size if it is new.
    ///
    /// # Errors
    /// The device has no connection, or the file system cannot grow.
    pub fn grow(&self, volume: &str, path: &Path) -> Result<Option<u64>, Error> {
        let found = self.mounter.mounted_at(volume, path)?;
        let Some((_, attached)) = found.filter(|it| !it.0.is_read_only()) else { return Ok(None) };
        let size = self.mounter.grow_device(attached.device)?;
        // An earlier call may have grown only the device.
        Mounter::grow_content(&attached)?;
        Ok((size > attached.size).then_some(size))
    }

    /// Returns the device of an earlier call, if there is one.
    fn attach(&self, target: &Target) -> Result<Attached, Error> {
        // A writer would create a missing volume, but a reader does not.
        block_on(Target { read_only: true, ..target.clone() }.size())??;
        // After a plain `umount`, the mapping keeps a failed device and its writer ID in use.
        for attached in self.own_devices(&target.volume)? {
            if attached.has_failed() && attached.has_mapping() {
                self.detach_unless_mounted(&attached)?;
            }
        }
        // A file system that was made on a device with small blocks mounts on no other.
        let options =
            AttachOptions { device: None, block_size: SECTOR_BYTES, retry_for: Duration::ZERO };
        let new = Target { writer_id: WriterId::random(), ..target.clone() };
        let file = Some(self.writer_file(target)?);
        let device = block_on(self.mounter.machine.attach(new, file, options))??;
        let mut devices = self.mounter.devices(&target.volume)?.into_iter();
        devices.find(|it| it.device == device).ok_or(Error::NotAttached)
    }

    fn mount_device(
        &self,
        attached: &Attached,
        request: &Request<'_>,
        keys: Option<&Keys>,
        path: &Path,
    ) -> Result<Outcome, Error> {
        let found = format::existing(&lock_content(attached, keys.is_some())?)?;
        if found.is_none() && !request.may_format {
            return Err(Error::NoFileSystem);
        }
        let file_system = request.file_system.or(found).unwrap_or_default();
        let (read_only, flags) = (request.target.read_only, request.flags.to_vec());
        let mut options = MountOptions { file_system, read_only, flags, retry_for: Duration::ZERO };
        // systemd then unmounts it before the network and the device manager stop.
        options.flags.push("_netdev".to_owned());
        match self.mounter.mount_device(attached, path, &options, keys) {
            Ok(()) if found.is_none() => Ok(Outcome::Formatted(file_system)),
            Ok(()) => Ok(Outcome::Mounted),
            Err(Error::Program { .. }) if read_only => {
                options.flags.push("norecovery".to_owned());
                self.mounter.mount_device(attached, path, &options, keys)?;
                Ok(Outcome::WithoutJournal)
            }
            Err(error) => Err(error),
        }
    }

    /// The volume that is mounted at `path`.
    ///
    /// # Errors
    /// The mount table or the state directory cannot be read.
    pub fn volume_at(&self, path: &Path) -> Result<Option<String>, Error> {
        let device = mounts::at(path)?.and_then(|mount| mount.device());
        device.map_or(Ok(None), |device| self.mounter.volume_of(device))
    }

    /// Where [`Self::mount`] has mounted `volume`.
    ///
    /// # Errors
    /// The mount table or the state directory cannot be read.
    pub fn points(&self, volume: &str) -> Result<Vec<PathBuf>, Error> {
        let (devices, mut all) = (self.own_devices(volume)?, mounts::all()?);
        all.retain(|mount| devices.iter().any(|it| Some(it.device) == mount.device()));
        Ok(all.into_iter().map(|mount| mount.point).collect())
    }

    /// Unmounts `volume` if it is mounted at `path`. Its device ends with its last mount.
    ///
    /// # Errors
    /// The volume is in use.
    pub fn unmount(&self, volume: &str, path: &Path) -> Result<(), Error> {
        match self.mounter.mounted_at(volume, path) {
            Ok(Some((mount, attached))) => {
                mount.remove()?;
                self.detach_unless_mounted(&attached)
            }
            Ok(None) | Err(Error::Occupied(_)) => self.release(volume),
            Err(error) => Err(error),
        }
    }

    /// Detaches the devices that a plain `umount` or a killed [`Self::mount`] has left.
    ///
    /// # Errors
    /// Another mount namespace still uses a device.
    pub fn release(&self, volume: &str) -> Result<(), Error> {
        self.own_devices(volume)?.iter().try_for_each(|it| self.detach_unless_mounted(it))
    }

    fn detach_unless_mounted(&self, attached: &Attached) -> Result<(), Error> {
        match self.mounter.detach_device(attached) {
            Err(Error::StillMounted(_)) => Ok(()),
            detached => detached,
        }
    }

    fn own_devices(&self, volume: &str) -> Result<Vec<Attached>, Error> {
        let mut own = Vec::new();
        for attached in self.mounter.devices(volume)? {
            if self.writer_file(&attached.target)?.newest() == Some(attached.target.writer_id) {
                own.push(attached);
            }
        }
        Ok(own)
    }

    /// The name of a volume can be too long for a file, and can contain slashes.
    fn writer_file(&self, target: &Target) -> Result<WriterFile, Error> {
        let access = if target.read_only { "ro" } else { "rw" };
        let name = format!("{:016x}-{access}.toml", xxh3_64(target.volume.as_bytes()));
        Ok(WriterFile::open(&self.writer_files.join(name))?)
    }
}
