//! The kernel's mount table, in the format of `proc_pid_mountinfo(5)`.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use nbd_attach::Device;

use crate::Error;
use crate::disk::run;
use crate::luks::Mapping;

const OWN_TABLE: &str = "/proc/self/mountinfo";

/// One line of a mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The path within the file system that the mount shows.
    pub root: PathBuf,
    pub point: PathBuf,
    /// The options of this mount point, such as `rw,noatime`.
    pub options: String,
    /// The type of the file system, such as `ext4`.
    pub kind: String,
    pub source: String,
    /// Whether the file system takes no writes, through any of its mounts.
    refuses_writes: bool,
}

impl Mount {
    /// The NBD device that has the file system, or whose device file is mounted. A mapping can
    /// lie between the two.
    pub fn device(&self) -> Option<Device> {
        let name = if self.is_raw() { self.root.file_name()?.to_str()? } else { &self.source };
        name.parse().ok().or_else(|| Some(self.mapping()?.device))
    }

    /// Whether the mount reaches its NBD device through the mapping of an encrypted volume.
    pub fn is_encrypted(&self) -> bool {
        self.mapping().is_some()
    }

    fn mapping(&self) -> Option<Mapping> {
        let file = if self.is_raw() {
            self.root.as_path()
        } else {
            Path::new(self.source.strip_prefix("/dev/")?)
        };
        Mapping::named(file.file_name()?.to_str()?)
    }

    /// The NBD device and, unless all of it is mounted, the number of the partition.
    pub fn partition(&self) -> Option<(Device, Option<u8>)> {
        match self.source.split_once('p').filter(|_| !self.is_encrypted()) {
            Some((device, number)) => Some((device.parse().ok()?, Some(number.parse().ok()?))),
            None => Some((self.device()?, None)),
        }
    }

    /// Whether the mount shows a device file.
    pub fn is_raw(&self) -> bool {
        self.kind == "devtmpfs"
    }

    pub fn is_read_only(&self) -> bool {
        self.options.split(',').any(|option| option == "ro")
    }

    /// Whether an I/O error has stopped the file system, for example on a full cluster. ext4 then
    /// becomes read-only, and XFS fails all calls.
    pub(crate) fn has_stopped(&self) -> bool {
        (self.refuses_writes && !self.is_read_only())
            || rustix::fs::stat(&self.point).is_err_and(|error| error == rustix::io::Errno::IO)
    }

    /// Unmounts it.
    ///
    /// # Errors
    /// The file system is in use.
    pub fn remove(&self) -> Result<(), Error> {
        run(Command::new("umount").arg("--no-canonicalize").arg(&self.point))
    }

    /// Unmounts a device that was detached by force. Its mapping ends with its last mount.
    ///
    /// # Errors
    /// The file system or the mapping is in use.
    pub fn remove_detached(&self) -> Result<(), Error> {
        let mapping = self.mapping();
        self.remove()?;
        match mapping {
            Some(own) if all()?.iter().all(|other| other.mapping() != mapping) => own.close(),
            _ => Ok(()),
        }
    }

    fn parse(line: &[u8]) -> Option<Self> {
        let path = |field| PathBuf::from(OsString::from_vec(unescape(field)));
        let text = |field| String::from_utf8_lossy(&unescape(field)).into_owned();
        let mut fields = line.split(|byte| *byte == b' ').skip(3);
        let (root, point) = (path(fields.next()?), path(fields.next()?));
        let options = text(fields.next()?);
        fields.find(|field| *field == b"-")?;
        let (kind, source) = (text(fields.next()?), text(fields.next()?));
        let forbids = |option: &str| ["ro", "emergency_ro", "shutdown"].contains(&option);
        let shared_options = text(fields.next()?);
        let refuses_writes = shared_options.split(',').any(forbids);
        Some(Self { root, point, options, kind, source, refuses_writes })
    }
}

/// Reads a `mountinfo` file.
///
/// # Errors
/// The file cannot be read.
pub fn read(table: &Path) -> Result<Vec<Mount>, Error> {
    let lines = fs::read(table).map_err(Error::file(table))?;
    Ok(lines.split(|byte| *byte == b'\n').filter_map(Mount::parse).collect())
}

/// The mounts that this process sees.
///
/// # Errors
/// The table cannot be read.
pub fn all() -> Result<Vec<Mount>, Error> {
    read(Path::new(OWN_TABLE))
}

/// The topmost mount whose mount point is `path`.
///
/// # Errors
/// The table cannot be read.
pub fn at(path: &Path) -> Result<Option<Mount>, Error> {
    // The mount point itself can be unreadable after its device has failed.
    let by_parent = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    let Some(point) = path.canonicalize().ok().or_else(by_parent) else { return Ok(None) };
    Ok(all()?.into_iter().rfind(|mount| mount.point == point))
}

/// Whether an NBD device, or a partition of one, is mounted at `path`.
///
/// # Errors
/// The table cannot be read.
pub fn has_device(path: &Path) -> Result<bool, Error> {
    Ok(at(path)?.is_some_and(|mount| mount.partition().is_some()))
}

/// The kernel writes white space and backslashes as a backslash and three octal digits.
fn unescape(mut field: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let [first, rest @ ..] = field {
        let digits = rest.get(..3).filter(|_| *first == b'\\');
        let code =
            digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        bytes.push(code.unwrap_or(*first));
        field = if code.is_some() { &rest[3..] } else { rest };
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_names_its_device_and_mount_point() {
        let line = br"36 35 43:0 / /a\040b\134040 ro,noatime shared:1 master:2 - xfs /dev/nbd7 rw";
        let mount = Mount::parse(line).unwrap();
        assert_eq!(mount.point, Path::new(r"/a b\040"));
        assert_eq!(mount.device(), "nbd7".parse().ok());
        assert!(mount.is_read_only() && !mount.is_raw());
        let raw = Mount::parse(b"37 35 0:5 /nbd8 /\xff rw - devtmpfs udev rw").unwrap();
        assert_eq!(raw.device(), "nbd8".parse().ok());
        let other = Mount::parse(b"38 35 8:1 /nbd8 /c rw - ext4 /dev/sda1 rw").unwrap();
        assert_eq!(other.device(), None);
    }

    #[test]
    fn a_mapping_leads_to_its_device() {
        let parse = |source| {
            Mount::parse(format!("1 2 253:0 / /a rw - xfs {source} rw").as_bytes()).unwrap()
        };
        let mount = parse("/dev/mapper/cinderblock-nbd7");
        assert_eq!(mount.partition(), Some((Device::from(7), None)));
        assert!(mount.is_encrypted() && !parse("/dev/nbd7").is_encrypted());
        for other in ["/dev/mapper/nbd7", "/dev/mapper/cinderblock-root", "nfs:/cinderblock-nbd7"] {
            assert_eq!(parse(other).device(), None, "{other}");
        }
    }

    #[test]
    fn a_mount_is_found_through_links() {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/", directory.path().join("root")).unwrap();
        assert_eq!(at(&directory.path().join("root/proc/")).unwrap().unwrap().kind, "proc");
        assert_eq!(at(&directory.path().join("no/such")).unwrap(), None);
    }
}
