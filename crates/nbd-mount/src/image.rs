//! Mounts a disk image read-only. The image can have partitions, and any file system.

use std::fs;
use std::path::Path;
use std::process::Command;

use nbd_attach::{Device, SYS_BLOCK};

use crate::disk::Disk;
use crate::{Error, FileSystem, format};

/// The end of the first sector of an MBR, and of the one that protects a GPT.
const TABLE_SIGNATURE: [u8; 2] = [0x55, 0xaa];

/// Mounts `device` or one of its partitions at `path`. A writable device replays its journal.
///
/// # Errors
/// The partition is missing or unclear, or the kernel refuses the file system.
pub fn mount(
    device: Device,
    partition: Option<u8>,
    flags: &[String],
    path: &Path,
) -> Result<(), Error> {
    let disk = choose(device, partition)?;
    if matches!(format::existing(&disk), Err(Error::NoKey)) {
        return Err(Error::EncryptedImage);
    }
    let mut command = Command::new("mount");
    // Whoever wrote the image must get no rights on this machine.
    let mut options = vec!["nosuid", "nodev"];
    if let Some(found) = file_system(&disk) {
        command.arg("-t").arg(found.to_string());
        options.push(found.mount_option());
    }
    options.extend(flags.iter().map(String::as_str));
    fs::create_dir_all(path).map_err(Error::file(path))?;
    disk.run(command.args(["-o", &options.join(","), "-r"]).arg(&disk.path).arg(path))
}

/// Without a wish, takes the only partition, or else the only one with ext4 or XFS.
fn choose(device: Device, wanted: Option<u8>) -> Result<Disk, Error> {
    let (whole, name) = (Disk::lock(device.to_string())?, device.name());
    let mut partitions = Vec::new();
    if !is_one_file_system(&whole)? {
        for number in 1..=u8::MAX {
            if Path::new(SYS_BLOCK).join(format!("{name}/{name}p{number}")).exists() {
                partitions.push((number, Disk::lock(format!("{device}p{number}"))?));
            }
        }
    }
    let list: Vec<_> = partitions.iter().map(|(number, disk)| describe(*number, disk)).collect();
    match (wanted, partitions.len()) {
        (None, 0) => return Ok(whole),
        (Some(_), 0) => return Err(Error::NoPartitions),
        (None, 1) => {}
        (None, _) => partitions.retain(|(_, disk)| file_system(disk).is_some()),
        (Some(wanted), _) => partitions.retain(|(number, _)| *number == wanted),
    }
    match partitions.pop() {
        Some((_, disk)) if partitions.is_empty() => Ok(disk),
        _ => Err(Error::UnclearPartition(list.join(", "))),
    }
}

/// The kernel knows old partition tables without a signature, and takes one XFS superblock in 256
/// for such a table. A real table can also lie over the superblock of a former file system.
fn is_one_file_system(whole: &Disk) -> Result<bool, Error> {
    Ok(file_system(whole).is_some() && whole.read(0)?[510..512] != TABLE_SIGNATURE)
}

/// An extended partition is too small to be read. `mount` reports each other error.
fn file_system(disk: &Disk) -> Option<FileSystem> {
    format::existing(disk).ok().flatten()
}

fn describe(number: u8, disk: &Disk) -> String {
    let kind = file_system(disk).map(|it| format!(" of {it}")).unwrap_or_default();
    format!("{number} ({} MiB{kind})", disk.size >> 20)
}
