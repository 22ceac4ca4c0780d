//! The kernel's NBD devices, as `/sys/block` shows them.

use std::collections::BTreeSet;
use std::path::Path;
use std::str::FromStr;
use std::{fmt, io};

/// Where the kernel shows its block devices.
pub const SYS_BLOCK: &str = "/sys/block";

/// An NBD device, by its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Device(pub(crate) u32);

impl From<u32> for Device {
    fn from(number: u32) -> Self {
        Self(number)
    }
}

impl FromStr for Device {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // Users of `nbd-client` 3.27.1 are used to omitting `/dev/`.
        let name = text.strip_prefix("/dev/").unwrap_or(text);
        let digits = name.strip_prefix("nbd").filter(|digits| is_number(digits));
        let number = digits.and_then(|digits| digits.parse().ok());
        number.map(Self).ok_or_else(|| format!("{text} is not of the form /dev/nbdN"))
    }
}

/// Whether `text` has only digits and no leading zero, as in the kernel's device names.
fn is_number(text: &str) -> bool {
    text == "0" || (!text.starts_with('0') && text.bytes().all(|byte| byte.is_ascii_digit()))
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "/dev/{}", self.name())
    }
}

impl Device {
    /// `/dev/nbd0`.
    pub const FIRST: Self = Self(0);

    /// The name without its directory.
    pub fn name(self) -> String {
        format!("nbd{}", self.0)
    }

    /// Whether the device is attached or held. An attached one has a pid or a size in sysfs.
    pub fn is_busy(self, sys_block: &Path) -> bool {
        let shown = sys_block.join(self.name());
        let size = std::fs::read_to_string(shown.join("size")).unwrap_or_default();
        shown.join("pid").exists() || !matches!(size.trim(), "" | "0") || self.is_held(sys_block)
    }

    /// Whether a mapping refers to the device. It would write into the device's next volume.
    fn is_held(self, sys_block: &Path) -> bool {
        let holders = std::fs::read_dir(sys_block.join(self.name()).join("holders"));
        holders.is_ok_and(|mut holders| holders.next().is_some())
    }

    /// The name of the dm-crypt mapping that refers to the device.
    pub fn encrypted_mapping(self, sys_block: &Path) -> Option<String> {
        let holders = std::fs::read_dir(sys_block.join(self.name()).join("holders")).ok()?;
        holders.flatten().find_map(|holder| {
            let read = |file| std::fs::read_to_string(holder.path().join(file)).ok();
            let name = read("dm/name")?.trim_end().to_owned();
            read("dm/uuid")?.starts_with("CRYPT-").then_some(name)
        })
    }

    /// The device to ask the kernel for, which is never a held one. `None` lets the kernel choose.
    pub(crate) fn choose(wanted: Option<Self>, sys_block: &Path) -> io::Result<Option<Self>> {
        // The kernel skips an attached device by itself, and its choice is free of races.
        let is_at_risk = |device: &Self| {
            device.is_held(sys_block) && !sys_block.join(device.name()).join("pid").exists()
        };
        match wanted {
            Some(device) if device.is_held(sys_block) => Err(io::ErrorKind::ResourceBusy.into()),
            None if Self::all(sys_block).iter().any(is_at_risk) => Ok(Some(Self::free(sys_block))),
            _ => Ok(wanted),
        }
    }

    /// The first free device. If all are in use, returns the first unused number, for which the
    /// kernel creates a device.
    pub fn free(sys_block: &Path) -> Self {
        let shown = Self::all(sys_block);
        let free = shown.iter().find(|device| !device.is_busy(sys_block)).copied();
        free.or_else(|| (0..).map(Self).find(|device| !shown.contains(device)))
            .unwrap_or(Self::FIRST)
    }

    /// All devices that exist, attached or not.
    pub(crate) fn all(sys_block: &Path) -> BTreeSet<Self> {
        let shown = std::fs::read_dir(sys_block).into_iter().flatten().flatten();
        shown.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a device to a fake `/sys/block`.
    fn show(sys_block: &Path, name: &str, size: &str, pid: bool) {
        let shown = sys_block.join(name);
        std::fs::create_dir(&shown).unwrap();
        std::fs::write(shown.join("size"), format!("{size}\n")).unwrap();
        if pid {
            std::fs::write(shown.join("pid"), "7").unwrap();
        }
    }

    #[test]
    fn a_free_device_is_found() {
        let sys = tempfile::tempdir().unwrap();
        assert_eq!(Device::free(sys.path()), Device(0));
        assert_eq!(Device::free(&sys.path().join("none")), Device(0));
        for (name, size, pid) in
            [("nbd0", "8", true), ("nbd1", "16", false), ("nbd10", "0", false), ("sda", "0", false)]
        {
            show(sys.path(), name, size, pid);
        }
        assert_eq!(Device::free(sys.path()), Device(10), "an existing device is preferred");
        show(sys.path(), "nbd2", "0", false);
        assert_eq!(Device::free(sys.path()), Device(2));
        assert!(Device(0).is_busy(sys.path()));
        assert!(Device(1).is_busy(sys.path()));
        assert!(!Device(9).is_busy(sys.path()));
    }

    #[test]
    fn the_next_device_follows_when_all_are_in_use() {
        let sys = tempfile::tempdir().unwrap();
        for number in 0..16 {
            show(sys.path(), &format!("nbd{number}"), "8", true);
        }
        assert_eq!(Device::free(sys.path()), Device(16));
    }

    #[test]
    fn a_device_below_a_mapping_is_not_used_again() {
        let sys = tempfile::tempdir().unwrap();
        let choose = |wanted| Device::choose(wanted, sys.path()).map_err(|error| error.kind());
        show(sys.path(), "nbd0", "0", false);
        std::fs::create_dir(sys.path().join("nbd0/holders")).unwrap();
        assert_eq!(choose(None), Ok(None));
        std::fs::create_dir(sys.path().join("nbd0/holders/dm-0")).unwrap();
        assert!(Device(0).is_busy(sys.path()));
        assert_eq!(choose(None), Ok(Some(Device(1))));
        assert_eq!(choose(Some(Device(0))), Err(io::ErrorKind::ResourceBusy));
    }

    #[test]
    fn only_nbd_devices_are_devices() {
        for text in ["/dev/nbd12", "nbd12"] {
            assert_eq!(text.parse::<Device>().unwrap().to_string(), "/dev/nbd12");
        }
        for other in
            ["/dev/sda", "/dev/nbd", "nbd", "/dev/nbd0p1", "/dev/nbd+1", "/dev/nbd01", "/nbd0", ""]
        {
            assert!(other.parse::<Device>().is_err(), "{other}");
        }
    }
}
