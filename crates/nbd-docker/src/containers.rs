//! Asks the kernel which volumes containers use.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use nbd_attach::Device;
use nbd_mount::mounts::{self, Mount};

/// The directory that containers get. PostgreSQL would refuse the root, which has `lost+found`.
pub(crate) const DATA: &str = "data";

/// The devices of which some process has mounted [`DATA`], or a part of it.
pub(crate) fn used_devices() -> Result<BTreeSet<Device>> {
    let data = Path::new("/").join(DATA);
    let (mut devices, mut namespaces) = (BTreeSet::new(), BTreeSet::new());
    for entry in fs::read_dir("/proc").context("cannot list the processes")?.flatten() {
        let namespace = fs::read_link(entry.path().join("ns/mnt")).ok();
        if namespace.as_ref().is_some_and(|namespace| namespaces.contains(namespace)) {
            continue;
        }
        // Not every entry is a process, and a process can end at any time.
        let Ok(table) = mounts::read(&entry.path().join("mountinfo")) else { continue };
        namespaces.extend(namespace);
        let of_data = table.iter().filter(|mount| mount.root.starts_with(&data));
        devices.extend(of_data.filter_map(Mount::device));
    }
    Ok(devices)
}
