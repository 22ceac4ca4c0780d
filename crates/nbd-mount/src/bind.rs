//! Shows the file system or the device of a volume at further paths.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nbd_attach::device_files;

use crate::disk::run;
use crate::{Attached, Error, Mounter};

impl Mounter {
    /// Shows the file system that is mounted at `from` in the directory `to`.
    ///
    /// # Errors
    /// The volume has no working mount at `from`, or `to` has another mount.
    pub fn bind(&self, volume: &str, from: &Path, to: &Path, read_only: bool) -> Result<(), Error> {
        // Without this check, a container would write to the machine's own disk.
        let (source, attached) = match self.mounted_at(volume, from) {
            Ok(Some(found)) => found,
            Ok(None) | Err(Error::Occupied(_)) => return Err(Error::NotMounted(from.to_owned())),
            Err(error) => return Err(error),
        };
        attached.unless_failed(Some(&source))?;
        let (read_only, scratch) = (read_only || source.is_read_only(), scratch_path(to));
        self.remove(volume, &scratch)?;
        match self.mounted_at(volume, to)? {
            Some((mount, _)) if !mount.is_raw() && mount.is_read_only() == read_only => Ok(()),
            Some((mount, _)) => Err(Error::Occupied(mount.point)),
            None if read_only == source.is_read_only() => bind_directory(from, to, "bind"),
            // A mount becomes read-only in a second step, which other mount namespaces do not see.
            // A copy of such a mount is read-only from the start, and everywhere.
            None => {
                let options = source.options.replacen("rw", "bind,ro", 1);
                bind_directory(from, &scratch, &options)?;
                bind_directory(&scratch, to, "bind")?;
                self.remove(volume, &scratch)
            }
        }
    }

    /// Shows the attached volume as the device file `to`.
    ///
    /// # Errors
    /// The volume has no working device with these rights, or `to` has another mount.
    pub fn bind_device(&self, volume: &str, to: &Path, read_only: bool) -> Result<(), Error> {
        match self.device_to_bind(volume, to, read_only)? {
            Some(attached) if attached.has_mapping() => Err(Error::NoKey),
            Some(attached) => bind_file(attached.device.to_string(), to),
            None => Ok(()),
        }
    }

    /// `None` if `to` already shows the volume.
    pub(crate) fn device_to_bind(
        &self,
        volume: &str,
        to: &Path,
        read_only: bool,
    ) -> Result<Option<Attached>, Error> {
        if let Some((mount, attached)) = self.mounted_at(volume, to)? {
            let is_same = mount.is_raw() && attached.target.read_only == read_only;
            return if is_same { Ok(None) } else { Err(Error::Occupied(mount.point)) };
        }
        let mut devices = self.devices(volume)?;
        devices.sort_by_key(Attached::has_failed);
        let found = devices.into_iter().find(|attached| read_only || !attached.target.read_only);
        let mut attached = found.ok_or(Error::NotAttached)?.unless_failed(None)?;
        // A read-only mount does not protect a device file, so readers get their own device.
        if read_only {
            attached = self.attach(volume, true, Duration::ZERO)?;
        }
        attached.unless_migratable().map(Some)
    }

    /// Undoes [`Self::bind`] or [`Self::bind_device`], and deletes the mount point.
    ///
    /// # Errors
    /// The mount is in use or belongs to another volume, or the bare mount point has data.
    pub fn unbind(&self, volume: &str, path: &Path) -> Result<(), Error> {
        self.remove(volume, &scratch_path(path))?;
        self.remove(volume, path)
    }

    fn remove(&self, volume: &str, path: &Path) -> Result<(), Error> {
        self.unmount_only(volume, path)?;
        let removed = match fs::symlink_metadata(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Ok(file) if file.is_file() && file.len() == 0 => fs::remove_file(path),
            _ => fs::remove_dir(path),
        };
        removed.map_err(Error::file(path))
    }
}

fn scratch_path(path: &Path) -> PathBuf {
    path.with_added_extension("cinderblock")
}

pub(crate) fn bind_file(device: impl AsRef<Path>, to: &Path) -> Result<(), Error> {
    // The mount table would not show that a file from a copy of `/dev` is a device.
    if !device_files::is_devtmpfs() {
        return Err(Error::NoDevtmpfs);
    }
    File::options().append(true).create(true).open(to).map_err(Error::file(to))?;
    // `mount` would prefer the file in `/dev/mapper`, which udev can replace at any time.
    run(Command::new("mount").args(["--no-canonicalize", "--bind"]).arg(device.as_ref()).arg(to))
}

fn bind_directory(from: &Path, to: &Path, options: &str) -> Result<(), Error> {
    fs::create_dir_all(to).map_err(Error::file(to))?;
    run(Command::new("mount").args(["-o", options]).arg(from).arg(to))
}
