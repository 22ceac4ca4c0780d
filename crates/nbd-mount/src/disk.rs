//! An open device, and the programs that work on it.

use std::fs::File;
use std::io::{Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nbd_attach::device_files;
use rustix::fs::{Advice, Mode, OFlags};
use rustix::io::Errno;

use crate::Error;
use crate::limits::{BLOCK_BYTES, TAIL_BYTES};

pub(crate) type Block = [u8; BLOCK_BYTES];

/// A device that is open and locked.
///
/// Programs inherit the open file, because they can outlive a killed driver. The next driver then
/// waits for them, and the kernel gives the device's number to no other volume.
#[derive(Debug)]
pub(crate) struct Disk {
    pub(crate) path: PathBuf,
    pub(crate) size: u64,
    file: File,
}

impl Disk {
    pub(crate) fn lock(path: impl Into<PathBuf>) -> Result<Self, Error> {
        let path = path.into();
        if !path.exists() && !device_files::is_devtmpfs() {
            return Err(Error::NoDevtmpfs);
        }
        // Some kernels mount no device that is open for writing.
        let mut file = File::open(&path).map_err(Error::file(&path))?;
        // A killed driver may have left its change of the marker in the page cache.
        let size = file.lock().and_then(|()| file.sync_all());
        let size = size.and_then(|()| file.seek(SeekFrom::End(0))).map_err(Error::file(&path))?;
        Ok(Self { path, size, file })
    }

    /// The bytes that a file system gets. The marker follows them.
    pub(crate) const fn usable(&self) -> u64 {
        self.size.saturating_sub(TAIL_BYTES) / BLOCK_BYTES as u64 * BLOCK_BYTES as u64
    }

    /// Whether any mount namespace has the device mounted.
    pub(crate) fn is_claimed(&self) -> bool {
        is_claimed(&self.path)
    }

    pub(crate) fn sync(&self) -> Result<(), Error> {
        self.file.sync_all().map_err(Error::file(&self.path))
    }

    /// Makes the next reads come from the cluster.
    pub(crate) fn drop_cache(&self) -> Result<(), Error> {
        let dropped = rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed);
        dropped.map_err(|cause| Error::file(&self.path)(cause.into()))
    }

    pub(crate) fn read(&self, offset: u64) -> Result<Block, Error> {
        let mut block = [0; BLOCK_BYTES];
        self.read_into(offset, &mut block)?;
        Ok(block)
    }

    pub(crate) fn read_into(&self, offset: u64, bytes: &mut [u8]) -> Result<(), Error> {
        self.file.read_exact_at(bytes, offset).map_err(Error::file(&self.path))
    }

    /// Stores the block durably, after all earlier writes.
    pub(crate) fn write(&self, offset: u64, block: &Block) -> Result<(), Error> {
        let write = || {
            self.file.sync_all()?;
            File::options().write(true).open(&self.path)?.write_all_at(block, offset)?;
            self.file.sync_all()
        };
        write().map_err(Error::file(&self.path))
    }

    /// Runs a program that shares the lock.
    pub(crate) fn run(&self, command: &mut Command) -> Result<(), Error> {
        run_with(command, self.file.try_clone().map_err(Error::file(&self.path))?.into()).map(drop)
    }
}

pub(crate) fn is_claimed(device: &Path) -> bool {
    let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
    rustix::fs::open(device, flags, Mode::empty()).err() == Some(Errno::BUSY)
}

/// Runs a program that opens no device.
pub(crate) fn run(command: &mut Command) -> Result<(), Error> {
    output(command).map(drop)
}

/// As [`run`], and returns what the program has printed.
pub(crate) fn output(command: &mut Command) -> Result<Vec<u8>, Error> {
    run_with(command, Stdio::null())
}

/// The error omits the arguments, because mount options can contain secrets.
fn run_with(command: &mut Command, input: Stdio) -> Result<Vec<u8>, Error> {
    let (code, reason) = match command.env("LC_ALL", "C").stdin(input).output() {
        Ok(output) if output.status.success() => return Ok(output.stdout),
        Ok(output) => {
            let text = [output.stderr, output.stdout].join(&b' ');
            let text = String::from_utf8_lossy(&text);
            let words: Vec<_> = text.split_whitespace().take(100).collect();
            (output.status.code(), format!("{} ({})", words.join(" "), output.status))
        }
        Err(error) => (None, format!("{error}; is it installed?")),
    };
    Err(Error::Program { program: command.get_program().display().to_string(), code, reason })
}
