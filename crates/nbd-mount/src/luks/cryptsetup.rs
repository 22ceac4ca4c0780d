//! Runs `cryptsetup`. Keys reach it only through memory files.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{MemfdFlags, memfd_create};

use super::permits::Permits;
use crate::Error;
use crate::disk::{Disk, run};
use crate::keys::Key;
use crate::limits::{DERIVATION_KIB, DERIVATION_TIMEOUT, HEADER_BYTES, SECTOR_BYTES};

pub(crate) const PROGRAM: &str = "cryptsetup";
pub(super) const CIPHER: &str = "aes-xts-plain64";

/// The exit code for a key that does not fit.
const WRONG_KEY: i32 = 2;

/// The limit protects the memory of the whole process. A format takes a permit. All other key
/// derivations use the permit of their header's copy.
pub(super) static PERMITS: Permits = Permits::new(DERIVATION_TIMEOUT);

/// Checks that this machine can open encrypted volumes.
///
/// # Errors
/// `cryptsetup` or the kernel's module is missing.
pub fn require_support() -> Result<(), Error> {
    static HAS_PROGRAM: AtomicBool = AtomicBool::new(false);
    if !HAS_PROGRAM.load(Ordering::Relaxed) {
        // A version before 2.4 refuses one of the common options.
        run(&mut command("--version")).map_err(|_| Error::NoCryptsetup)?;
        HAS_PROGRAM.store(true, Ordering::Relaxed);
    }
    let has_module = Path::new("/sys/module/dm_crypt").exists()
        || run(Command::new("modprobe").arg("dm-crypt")).is_ok()
        // This finds a built-in driver, also from a container without the machine's modules.
        || run(Command::new("dmsetup").args(["target-version", "crypt"])).is_ok();
    if has_module { Ok(()) } else { Err(Error::NoDmCrypt) }
}

pub(super) fn command(action: &str) -> Command {
    let mut command = Command::new(PROGRAM);
    // In a container, the answer of udev never arrives.
    command.env("DM_DISABLE_UDEV", "1").args([action, "--batch-mode"]);
    // With its own locks, each action would repair a damaged header, which is a write.
    command.arg("--disable-locks");
    // With the data key in the kernel's keyring, a resize would need the user's key.
    command.arg("--disable-keyring");
    // A header must not choose plugins that run as root.
    command.arg("--disable-external-tokens");
    command
}

pub(super) fn format(disk: &Disk, key: &Key, sector_bytes: u64) -> Result<(), Error> {
    let _permit = PERMITS.acquire();
    let mut command = with_new_slot("luksFormat");
    command.args(["--type=luks2", "--cipher", CIPHER, "--key-size=512"]);
    command.arg(format!("--sector-size={sector_bytes}"));
    command.arg(format!("--offset={}", HEADER_BYTES / SECTOR_BYTES));
    run_with_key(disk, command.arg(&disk.path), key)
}

pub(super) fn add_key(disk: &Disk, header: &Path, old: &Key, new: &Key) -> Result<(), Error> {
    let new = MemoryFile::new(&new.0)?;
    run_with_key(disk, with_new_slot("luksAddKey").arg(header).arg(&new.path), old)
}

/// Restores a damaged version of the settings from the other one. Each action does that if it may
/// lock the file. Without locks, not even the action `repair` does.
pub(super) fn repair(header: &Path) -> Result<(), Error> {
    run(Command::new(PROGRAM).args(["luksDump", "--disable-external-tokens"]).arg(header))
}

/// `cryptsetup` refuses unless `remaining` opens another slot of the stored header.
pub(super) fn remove_slot(disk: &Disk, slot: u8, remaining: &Key) -> Result<(), Error> {
    run_with_key(disk, command("luksKillSlot").arg(&disk.path).arg(slot.to_string()), remaining)
}

/// Runs an `open`, and returns whether the key fits the slot.
pub(super) fn try_key(disk: &Disk, open: &mut Command, key: &Key, slot: u8) -> Result<bool, Error> {
    match run_with_key(disk, open.arg(format!("--key-slot={slot}")), key) {
        Err(Error::Program { code: Some(WRONG_KEY), .. }) => Ok(false),
        opened => opened.map(|()| true),
    }
}

/// By default, the stored header would choose the slot's cipher, and the cluster can change that.
fn with_new_slot(action: &str) -> Command {
    let mut command = command(action);
    command.args(["--keyslot-cipher", CIPHER, "--keyslot-key-size=512"]);
    command.args(["--pbkdf=argon2id", "--pbkdf-force-iterations=4", "--pbkdf-parallel=1"]);
    command.arg(format!("--pbkdf-memory={DERIVATION_KIB}"));
    command
}

pub(super) fn run_with_key(disk: &Disk, command: &mut Command, key: &Key) -> Result<(), Error> {
    let file = MemoryFile::new(&key.0)?;
    disk.run(command.arg("--key-file").arg(&file.path))
}

/// A file that is on no disk. Programs open it by its path, so no other program inherits it.
#[derive(Debug)]
pub(super) struct MemoryFile {
    pub(super) path: PathBuf,
    file: File,
}

impl MemoryFile {
    pub(super) fn new(bytes: &[u8]) -> Result<Self, Error> {
        let create = || -> io::Result<Self> {
            let file = File::from(memfd_create("cinderblock", MemfdFlags::CLOEXEC)?);
            let path = fs::canonicalize("/proc/self/fd")?.join(file.as_raw_fd().to_string());
            Ok(Self { path, file })
        };
        let mut created = create().map_err(Error::file("a memory file"))?;
        created.append(bytes)?;
        Ok(created)
    }

    pub(super) fn read_into(&self, offset: u64, bytes: &mut [u8]) -> Result<(), Error> {
        self.file.read_exact_at(bytes, offset).map_err(Error::file(&self.path))
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.file.write_all(bytes).map_err(Error::file(&self.path))
    }
}
