//! Keeps the access rights of a file that a rename replaces.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags, XattrFlags, fremovexattr, fsetxattr, getxattr};

const ACL: &str = "system.posix_acl_access";
const SELINUX_LABEL: &str = "security.selinux";

/// The kernel's limit for the value of an extended attribute.
const VALUE_BYTES_MAX: usize = 64 << 10;

/// Durably gives `new` the owner, group, mode, ACL and SELinux label of the regular file `old`, if
/// there is one. Call this before `new` is renamed to `old`.
///
/// Only root may give a file away, and some file systems store no rights. So attributes that cannot
/// be set are skipped.
pub fn inherit(new: &Path, old: &Path) -> io::Result<()> {
    let metadata = match fs::symlink_metadata(old) {
        Ok(metadata) if metadata.is_file() => metadata,
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => return Ok(()),
    };
    // With a symbolic link, the owner of the directory could make root give any file away.
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let new = File::from(rustix::fs::open(new, flags, Mode::empty())?);
    // The directory's default ACL may admit more users than the old file did.
    let _ = fremovexattr(&new, ACL);
    let mut value = vec![0; VALUE_BYTES_MAX];
    for name in [ACL, SELINUX_LABEL] {
        if let Ok(len) = getxattr(old, name, &mut value[..]) {
            let _ = fsetxattr(&new, name, &value[..len], XattrFlags::empty());
        }
    }
    let mut mode = metadata.mode() & 0o777;
    // A system call filter may forbid even an `fchown` that changes nothing.
    let current = new.metadata()?;
    if current.gid() != metadata.gid() && fchown(&new, None, Some(metadata.gid())).is_err() {
        // Another group gets only the rights that all users had.
        mode &= 0o707 | (mode << 3);
    }
    let _ = new.set_permissions(Permissions::from_mode(mode));
    if current.uid() != metadata.uid() {
        let _ = fchown(&new, Some(metadata.uid()), None);
    }
    new.sync_all()
}
