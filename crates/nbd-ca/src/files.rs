//! File names, and writes that a reader or a crash never sees half done.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown, lchown};
use std::path::Path;

use nbd_tls::files::{CLIENT_CERT, CLIENT_KEY, SERVER_CERT, SERVER_KEY};

use crate::{Error, Role};

pub(crate) const CA_DIRECTORY: &str = "ca";

/// A file to write.
pub(crate) struct Content<'a> {
    name: &'a str,
    text: &'a str,
    mode: u32,
}

impl<'a> Content<'a> {
    pub(crate) const fn public(name: &'a str, text: &'a str) -> Self {
        Self { name, text, mode: 0o644 }
    }

    pub(crate) const fn secret(name: &'a str, text: &'a str) -> Self {
        Self { name, text, mode: 0o600 }
    }
}

/// The files of the key and of the certificate, as qemu and libnbd name them.
pub(crate) const fn key_and_certificate(role: Role) -> (&'static str, &'static str) {
    if role.is_process() { (SERVER_KEY, SERVER_CERT) } else { (CLIENT_KEY, CLIENT_CERT) }
}

/// Waits until no other call uses `dir`. The lock ends when the file is closed.
pub(crate) fn lock(dir: &Path) -> Result<File, Error> {
    let file = File::open(dir).map_err(Error::io("open", dir))?;
    file.lock().map_err(Error::io("lock", dir))?;
    Ok(file)
}

/// Only `dir` gets `mode`. Other programs may share a missing parent, such as `/etc/pki`.
pub(crate) fn create_directory(dir: &Path, mode: u32) -> Result<(), Error> {
    let create = |dir, mode| DirBuilder::new().recursive(true).mode(mode).create(dir);
    let parents = dir.parent().map_or(Ok(()), |parent| create(parent, 0o755));
    parents.and_then(|()| create(dir, mode)).map_err(Error::io("create", dir))
}

/// Creates a directory that the owner of its parent can use.
pub(crate) fn create_child(dir: &Path, mode: u32) -> Result<(), Error> {
    create_directory(dir, mode)?;
    let parent = dir.join("..");
    copy_owner(&parent, dir).and_then(|()| sync(&parent))
}

/// Gives `path` the owner of `dir`. Only root may do that, so for other users nothing changes.
pub(crate) fn copy_owner(dir: &Path, path: &Path) -> Result<(), Error> {
    let owner = fs::metadata(dir).map_err(Error::io("read", dir))?;
    let _ = lchown(path, Some(owner.uid()), Some(owner.gid()));
    Ok(())
}

/// Reads a text file, without the byte order mark that some editors add.
pub(crate) fn read(path: &Path) -> Result<String, Error> {
    let text = fs::read_to_string(path).map_err(Error::io("read", path))?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Replaces files in `dir`, each one atomically. All are on disk before the first one is renamed,
/// so a full disk cannot separate a key from its certificate.
pub(crate) fn replace(dir: &Path, files: &[Content<'_>]) -> Result<(), Error> {
    let suffix: u64 = rand::random();
    let temporary = |file: &Content<'_>| dir.join(format!(".{}.{suffix:x}", file.name));
    let write_and_rename = || {
        for file in files {
            write_new(dir, &temporary(file), file)
                .map_err(Error::io("write", &dir.join(file.name)))?;
        }
        for file in files {
            let path = dir.join(file.name);
            fs::rename(temporary(file), &path).map_err(Error::io("replace", &path))?;
        }
        sync(dir)
    };
    write_and_rename().inspect_err(|_| {
        for file in files {
            let _ = fs::remove_file(temporary(file));
        }
    })
}

/// Whether a crash in [`replace`] may have left `name` behind, in place of `file`.
pub(crate) fn is_temporary_of(file: &str, name: &str) -> bool {
    name.strip_prefix(&format!(".{file}.")).is_some_and(|it| u64::from_str_radix(it, 16).is_ok())
}

/// The caller holds the lock of the CA, so one name is enough.
pub(crate) fn check_writable(dir: &Path) -> Result<(), Error> {
    let path = dir.join(".probe");
    File::create(&path).and_then(|_| fs::remove_file(&path)).map_err(Error::io("write", dir))
}

pub(crate) fn sync(dir: &Path) -> Result<(), Error> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(Error::io("sync", dir))
}

fn write_new(dir: &Path, path: &Path, content: &Content<'_>) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(content.mode).open(path)?;
    // A service must still be able to read its key after root has renewed it. Only root may
    // change the owner, so the call fails for other users.
    let owner = fs::metadata(dir)?;
    let _ = fchown(&file, Some(owner.uid()), Some(owner.gid()));
    file.write_all(content.text.as_bytes())?;
    file.sync_all()?;
    // The operator may have opened the old file to a group, such as that of qemu.
    nbd_sys::attributes::inherit(path, &dir.join(content.name))?;
    if file.metadata()?.uid() == 0 {
        // Root needs no ownership, and may have given the directory to a service since.
        let _ = fchown(&file, Some(owner.uid()), None);
    }
    Ok(())
}
