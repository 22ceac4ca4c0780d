//! The kernel's decrypted view of a device. That of `/dev/nbd7` is named `cinderblock-nbd7`.
//!
//! Programs get its file `/dev/dm-N`, which the kernel maintains. The files in `/dev/mapper` can be
//! missing after a kill.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nbd_attach::{Device, SYS_BLOCK};

use super::cryptsetup;
use super::header::Header;
use crate::Error;
use crate::disk::{self, Disk, run};
use crate::keys::Key;
use crate::limits::{HEADER_BYTES, SECTOR_BYTES};

const PREFIX: &str = "cinderblock-";

/// The mapping of a device, whether it exists or not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mapping {
    pub(crate) device: Device,
}

impl Mapping {
    pub(crate) const fn of(device: Device) -> Self {
        Self { device }
    }

    /// The mapping whose device file has this name: `dm-N`, or the mapping's own.
    pub(crate) fn named(file_name: &str) -> Option<Self> {
        let parse = |name: &str| name.strip_prefix(PREFIX)?.parse().ok().map(Self::of);
        if file_name.starts_with("dm-") {
            return parse(&attribute(file_name, "dm/name")?);
        }
        parse(file_name)
    }

    /// The device file, if the mapping is open.
    pub(crate) fn path(self) -> Option<PathBuf> {
        self.kernel_name().filter(|name| size(name) > 0).map(|name| Path::new("/dev").join(name))
    }

    pub(crate) fn lock(self) -> Result<Disk, Error> {
        let disk = Disk::lock(self.path().ok_or(Error::NoKey)?)?;
        // The `close` of a killed driver may have just freed this number for another volume.
        if self.path().as_ref() == Some(&disk.path) { Ok(disk) } else { Err(Error::NotAttached) }
    }

    /// Returns whether the key fits the slot. Writes nothing to the device.
    pub(super) fn open(
        self,
        disk: &Disk,
        header: &Header,
        key: &Key,
        slot: u8,
        read_only: bool,
    ) -> Result<bool, Error> {
        // A killed `open` can leave a mapping without a table, which sysfs does not show.
        // Usually there is none, and this fails.
        let _ = self.dmsetup("remove");
        let mut open = cryptsetup::command("open");
        open.args(["--type=luks2", "--allow-discards", "--header"]).arg(&header.copy.path);
        open.args(read_only.then_some("--readonly")).arg(&disk.path).arg(self.name());
        cryptsetup::try_key(disk, &mut open, key, slot)
    }

    /// Lets an open mapping cover all of `disk`, which is its device.
    pub(crate) fn grow(self, disk: &Disk) -> Result<(), Error> {
        let Some(name) = self.kernel_name() else { return Ok(()) };
        // A killed resize can leave the mapping suspended, and all its requests then wait.
        if attribute(&name, "dm/suspended").is_some_and(|value| value == "1") {
            self.dmsetup("resume")?;
        }
        if size(&name).saturating_add(HEADER_BYTES) >= disk.size {
            return Ok(());
        }
        disk.run(cryptsetup::command("resize").arg(self.name()))
    }

    /// Removes the mapping, if it exists.
    pub(crate) fn close(self) -> Result<(), Error> {
        match self.path() {
            Some(path) if disk::is_claimed(&path) => {
                Err(nbd_attach::Error::Mounted(self.device).into())
            }
            // `cryptsetup` looks at the stored header, which may be damaged or out of reach.
            Some(_) => run(cryptsetup::command("close").arg(self.name()))
                .or_else(|error| self.dmsetup("remove").map_err(|_| error)),
            // A killed `open` can leave a mapping that holds the device, but is not active.
            None if self.kernel_name().is_some() => self.dmsetup("remove"),
            None => Ok(()),
        }
    }

    fn dmsetup(self, action: &str) -> Result<(), Error> {
        run(Command::new("dmsetup").env("DM_DISABLE_UDEV", "1").arg(action).arg(self.name()))
    }

    fn name(self) -> String {
        format!("{PREFIX}{}", self.device.name())
    }

    /// `dm-N`, if the mapping exists.
    fn kernel_name(self) -> Option<String> {
        let entries = fs::read_dir(SYS_BLOCK).ok()?.flatten();
        let mut names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.find(|name| Self::named(name) == Some(self))
    }
}

fn size(kernel_name: &str) -> u64 {
    let sectors = attribute(kernel_name, "size").and_then(|text| text.parse().ok());
    SECTOR_BYTES.saturating_mul(sectors.unwrap_or(0))
}

fn attribute(kernel_name: &str, file: &str) -> Option<String> {
    let text = fs::read_to_string(Path::new(SYS_BLOCK).join(kernel_name).join(file)).ok()?;
    Some(text.trim_end().to_owned())
}
