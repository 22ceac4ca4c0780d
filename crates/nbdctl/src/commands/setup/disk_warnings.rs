//! Warns of disks that work today, but would make the machine slow or stop its boot.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{major, minor};

use super::hung_disk::unless_hung;
use super::layout::Layout;
use super::machine::Machine;
use crate::commands::up::print_err;

/// With one of these options, the boot does not depend on the file system.
const OPTIONAL: [&str; 2] = ["nofail", "noauto"];

pub(super) fn print(layout: &Layout, machine: &Machine) {
    let mut dirs = Vec::from_iter(machine.nodes().into_iter().map(|node| node.data_dir));
    dirs.retain(|dir| unless_hung(dir).is_some());
    if dirs.len() < 2 {
        return;
    }
    let fstab = fs::read("/etc/fstab").unwrap_or_default();
    let fstab = String::from_utf8_lossy(&fstab);
    for dir in &dirs {
        let dir = fs::canonicalize(dir).unwrap_or_else(|_| dir.clone());
        // The machine cannot run without the file system of its settings anyway.
        if let Some(mount) = required_mount(&fstab, &dir).filter(|it| !layout.state.starts_with(it))
        {
            print_err(&format!(
                "warning: this machine does not boot if the disk of {mount} fails: add the option \
                 nofail to its line in /etc/fstab"
            ));
        }
    }
    let first = |is_hard_disk| dirs.iter().find(|dir| rotates(dir) == Some(is_hard_disk));
    if let Some((slow, fast)) = first(true).zip(first(false)) {
        print_err(&format!(
            "warning: {} is on a hard disk, and {} on an SSD. Any volume can land on the slower \
             one; `nbdctl disk rm` removes it",
            slow.display(),
            fast.display()
        ));
    }
}

/// The mount point of `dir`, if `fstab` makes the boot depend on it.
fn required_mount(fstab: &str, dir: &Path) -> Option<String> {
    let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mounts = entries.filter_map(|line| {
        let mut fields = line.split_whitespace();
        Some((fields.nth(1)?.replace("\\040", " "), fields.nth(1).unwrap_or_default()))
    });
    let above = mounts.filter(|(mount, _)| dir.starts_with(mount));
    let (mount, options) = above.max_by_key(|(mount, _)| mount.len())?;
    (!options.split(',').any(|option| OPTIONAL.contains(&option))).then_some(mount)
}

/// `None` for a file system without a single block device.
fn rotates(dir: &Path) -> Option<bool> {
    let device = fs::metadata(dir).ok()?.dev();
    let entry = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    // A partition has no queue of its own.
    let read = |queue| fs::read_to_string(format!("{entry}/{queue}/rotational")).ok();
    Some(read("queue").or_else(|| read("../queue"))?.trim() == "1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_line_of_fstab_decides() {
        let fstab = "#old /srv/a ext4 defaults\r\n\
                     UUID=1 /srv ext4 defaults 0 1\n\
                     UUID=2\t/srv/a/  xfs  noatime,nofail\r\n\
                     UUID=3 /srv/a\\040b xfs\n\
                     UUID=4 none swap sw\n\n";
        let mount = |dir: &str| required_mount(fstab, Path::new(dir));
        assert_eq!([mount("/srv/a/data"), mount("/data")], [None, None]);
        assert_eq!(mount("/srv/ab").as_deref(), Some("/srv"));
        assert_eq!(mount("/srv/a b/data").as_deref(), Some("/srv/a b"));
    }
}
