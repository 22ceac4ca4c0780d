//! `--require-encrypted-disk`: a locked disk leaves an empty mount point, into which a node must
//! not copy its shards in plain text.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{self, Path, PathBuf};

use rustix::fs::{major, minor};

/// Mappings of dm-verity and dm-integrity also start with `CRYPT-`, but encrypt nothing.
const CRYPT_UUIDS: [&str; 2] = ["CRYPT-LUKS", "CRYPT-PLAIN"];

/// Real stacks of block devices have a few layers.
const LAYERS_MAX: u32 = 16;

/// A data directory that is not known to be on dm-crypt.
#[derive(Debug, thiserror::Error)]
pub enum UnencryptedDisk {
    #[error(
        "{} is not on an encrypted disk, as --require-encrypted-disk demands: unlock and mount the \
         disk",
        .0.display()
    )]
    Plain(PathBuf),
    #[error(
        "cannot tell whether {} is on an encrypted disk, as --require-encrypted-disk demands: \
         unlock and mount the disk. The check needs /sys, and ext4 or XFS on dm-crypt",
        .0.display()
    )]
    Unknown(PathBuf),
}

impl UnencryptedDisk {
    /// Looks at the directory, or at the place where it would be created. Writes nothing.
    #[must_use]
    pub fn detect(path: &Path) -> Option<Self> {
        match is_encrypted(path) {
            Some(true) => None,
            Some(false) => Some(Self::Plain(path.to_owned())),
            None => Some(Self::Unknown(path.to_owned())),
        }
    }
}

/// `None` if the file system names no block device, like ZFS, Btrfs and overlays.
pub(crate) fn is_encrypted(path: &Path) -> Option<bool> {
    let device = device_of(path)?;
    let entry = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    is_device_encrypted(Path::new(&entry), LAYERS_MAX)
}

fn device_of(path: &Path) -> Option<u64> {
    for path in path::absolute(path).ok()?.ancestors() {
        match fs::symlink_metadata(path) {
            // After a missing directory, `..` could lead to any other disk.
            Err(error) if error.kind() == ErrorKind::NotFound && !path.ends_with("..") => {}
            _ => return Some(fs::metadata(path).ok()?.dev()),
        }
    }
    None
}

/// Whether each way from this `entry` of sysfs to a disk passes through dm-crypt.
fn is_device_encrypted(entry: &Path, layers: u32) -> Option<bool> {
    let layers = layers.checked_sub(1)?;
    let uuid = fs::read_to_string(entry.join("dm/uuid")).unwrap_or_default();
    if CRYPT_UUIDS.iter().any(|prefix| uuid.starts_with(prefix)) {
        return Some(true);
    }
    if entry.join("partition").exists() {
        return is_device_encrypted(&entry.join(".."), layers);
    }
    let lower = fs::read_dir(entry.join("slaves")).ok()?;
    let answers = Vec::from_iter(lower.map(|it| is_device_encrypted(&it.ok()?.path(), layers)));
    if answers.is_empty() || answers.contains(&Some(false)) {
        return Some(false);
    }
    (!answers.contains(&None)).then_some(true)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn each_way_to_a_disk_must_pass_through_dm_crypt() {
        let sys = tempfile::tempdir().unwrap();
        for (name, uuid, lower, expected) in [
            ("sda", "", "", Some(false)),
            ("luks", "CRYPT-LUKS2-1f-data", "sda", Some(true)),
            ("plain", "CRYPT-PLAIN-data", "sda", Some(true)),
            ("integrity", "CRYPT-INTEGRITY-data", "sda", Some(false)),
            ("raid", "", "luks plain", Some(true)),
            ("lvm", "LVM-1", "raid", Some(true)),
            ("cached", "LVM-2", "luks sda", Some(false)),
            ("hidden", "LVM-3", "luks missing", None),
            ("circle", "", "circle", None),
        ] {
            let entry = sys.path().join(name);
            for directory in ["dm", "slaves", "p1"] {
                fs::create_dir_all(entry.join(directory)).unwrap();
            }
            fs::write(entry.join("dm/uuid"), uuid).unwrap();
            fs::write(entry.join("p1/partition"), "1").unwrap();
            for lower in lower.split_whitespace() {
                symlink(sys.path().join(lower), entry.join("slaves").join(lower)).unwrap();
            }
            assert_eq!(is_device_encrypted(&entry, LAYERS_MAX), expected, "{name}");
            assert_eq!(is_device_encrypted(&entry.join("p1"), LAYERS_MAX), expected, "{name}");
        }
    }

    #[test]
    fn a_missing_directory_is_on_the_disk_of_its_parent() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        assert_eq!(device_of(&root.join("a/b")), Some(root.metadata().unwrap().dev()));
        assert_eq!(device_of(&root.join("a/../b")), None);
        symlink(root.join("locked"), root.join("link")).unwrap();
        assert_eq!(device_of(&root.join("link/data")), None);
    }
}
