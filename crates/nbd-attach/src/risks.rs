//! Setups in which a device can hang its machine when memory runs short.
//!
//! To free memory, the kernel writes dirty pages to the device. A process that must carry these
//! writes, but itself waits for memory, then waits forever.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::device::Device;

/// Where the kernel shows processes and swap areas.
pub const PROC: &str = "/proc";

/// The bit of `CAP_SYS_RESOURCE`, with which a service avoids waiting for such writes.
const SYS_RESOURCE: u64 = 1 << 24;

/// Warnings about the processes and the swap areas of this machine. `proc` is [`PROC`].
pub fn warnings(proc: &Path) -> Vec<String> {
    let processes = fs::read_dir(proc).into_iter().flatten().flatten();
    let services: Vec<_> = processes.filter_map(|process| service(&process.path())).collect();
    let unprotected = services.iter().filter(|(_, is_protected)| !is_protected);
    let unprotected: BTreeSet<_> = unprotected.map(|(name, _)| *name).collect();
    let mut warnings = Vec::new();
    if !unprotected.is_empty() {
        let names = Vec::from_iter(unprotected).join(", ");
        warnings.push(format!(
            "this machine runs {names} without CAP_SYS_RESOURCE; if it mounts a volume of that \
             cluster, it can hang when memory runs short"
        ));
    }
    let swaps = fs::read_to_string(proc.join("swaps")).unwrap_or_default();
    let cause = if services.is_empty() { "a reconnect" } else { "the cluster on this machine" };
    warnings.extend(swaps.lines().filter_map(swap_device).map(|device| {
        format!("{device} holds swap; the machine can hang, because {cause} needs memory")
    }));
    warnings
}

/// The name of a process that carries requests, and whether it has the capability.
fn service(process: &Path) -> Option<(&'static str, bool)> {
    let name = match fs::read_to_string(process.join("comm")).ok()?.trim_end() {
        "nbd-replica" => "nbd-replica",
        "nbd-lb" => "nbd-lb",
        "nbdctl" => {
            match fs::read(process.join("cmdline")).ok()?.split(|byte| *byte == 0).nth(1)? {
                b"up" => "`nbdctl up`",
                b"balance" => "`nbdctl balance`",
                _ => return None,
            }
        }
        _ => return None,
    };
    let status = fs::read_to_string(process.join("status")).ok()?;
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"))?;
    Some((name, u64::from_str_radix(effective.trim(), 16).ok()? & SYS_RESOURCE != 0))
}

/// The device in a line of `/proc/swaps`, also if the line names a partition.
fn swap_device(line: &str) -> Option<Device> {
    line.split_whitespace().next()?.split('p').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn show(proc: &Path, pid: &str, command: &str, capabilities: &str) {
        let (process, name) = (proc.join(pid), command.split(' ').next().unwrap());
        fs::create_dir(&process).unwrap();
        fs::write(process.join("comm"), format!("{name}\n")).unwrap();
        fs::write(process.join("cmdline"), command.replace(' ', "\0")).unwrap();
        fs::write(process.join("status"), format!("Name:\tx\nCapEff:\t{capabilities}\n")).unwrap();
    }

    #[test]
    fn only_services_without_the_capability_are_risky() {
        let proc = tempfile::tempdir().unwrap();
        show(proc.path(), "1", "nbd-replica --node a", "0000000001000000");
        show(proc.path(), "2", "nbdctl attach up", "0000000000000000");
        show(proc.path(), "3", "nbd-control", "0000000000000000");
        assert!(warnings(proc.path()).is_empty());
        show(proc.path(), "4", "nbdctl up", "0000000000000000");
        show(proc.path(), "5", "nbd-lb", "0000000000000400");
        let [warning] = &warnings(proc.path())[..] else { panic!("expected one warning") };
        assert!(warning.contains("runs `nbdctl up`, nbd-lb without"), "{warning}");
    }

    #[test]
    fn swap_on_a_device_is_risky() {
        let proc = tempfile::tempdir().unwrap();
        let swaps = "Filename Type\n/dev/sda2 partition\n/swap file\n/dev/nbd3p1 partition\n";
        fs::write(proc.path().join("swaps"), swaps).unwrap();
        let [warning] = &warnings(proc.path())[..] else { panic!("expected one warning") };
        assert!(warning.starts_with("/dev/nbd3 holds swap"), "{warning}");
    }
}
