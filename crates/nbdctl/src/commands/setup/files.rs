//! Writes and deletions that a crash never leaves half done, and the owner of the services' files.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, lchown};
use std::path::Path;

use anyhow::{Context as _, Result};
use nbd_sys::whole_file::{self, Options, Rights};

/// The user and group that run the services.
#[derive(Debug, Clone, Copy)]
pub(super) struct Account {
    pub(super) user: u32,
    pub(super) group: u32,
}

impl Account {
    /// Owns no file, and is in no group.
    pub(super) const STRANGER: Self = Self { user: u32::MAX, group: u32::MAX };

    /// Takes over `path` and all below it. Follows no link below `path`.
    pub(super) fn take(self, path: &Path) -> Result<()> {
        let taken = fs::canonicalize(path).and_then(|path| self.take_tree(&path));
        taken.with_context(|| format!("cannot set the owner of {}", path.display()))
    }

    fn take_tree(self, path: &Path) -> io::Result<()> {
        if fs::symlink_metadata(path)?.is_dir() {
            fs::read_dir(path)?.try_for_each(|entry| self.take_tree(&entry?.path()))?;
        }
        lchown(path, Some(self.user), Some(self.group))
    }

    /// The first directory above `path` whose mode keeps this account out.
    pub(super) fn barrier(self, path: &Path) -> Option<&Path> {
        let is_closed = |it: fs::Metadata| {
            let search_bit = match (it.uid() == self.user, it.gid() == self.group) {
                (true, _) => 0o100,
                (false, true) => 0o010,
                (false, false) => 0o001,
            };
            it.mode() & search_bit == 0
        };
        path.ancestors().skip(1).find(|dir| fs::metadata(dir).is_ok_and(is_closed))
    }
}

/// Returns `None` if the file does not exist.
pub(crate) fn read(path: &Path) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => text.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Replaces a file atomically and durably. It gets the group of its directory.
pub(crate) fn write(path: &Path, text: &str, mode: u32) -> Result<()> {
    whole_file::write(
        path,
        text.as_bytes(),
        Options::replacing_alone(Rights::OfDirectoryGroup(mode)),
    )
    .with_context(|| format!("cannot write {}", path.display()))
}

/// Creates a missing directory durably. All users may pass through the parents that it creates.
pub(crate) fn create_directory(path: &Path, mode: u32) -> Result<()> {
    let Some(parent) = path.parent().filter(|_| !path.is_dir()) else { return Ok(()) };
    create_directory(parent, 0o755)?;
    // One call sets the mode, so that no crash leaves a directory with that of the umask.
    let umask = rustix::process::umask(rustix::fs::Mode::empty());
    let created = fs::DirBuilder::new().recursive(true).mode(mode).create(path);
    rustix::process::umask(umask);
    let synced = created.and_then(|()| File::open(parent)?.sync_all());
    synced.with_context(|| format!("cannot create the directory {}", path.display()))
}

/// Durably deletes a file, and what a crash in [`write()`] has left of it. Both may be missing.
pub(super) fn remove(path: &Path) -> Result<()> {
    for path in [&path.with_added_extension("new"), path] {
        let removed = fs::remove_file(path).and_then(|()| sync_parent(path));
        unless_missing(removed).with_context(|| format!("cannot delete {}", path.display()))?;
    }
    Ok(())
}

/// Deletes a directory with its content, if it exists. A mount point only becomes empty.
pub(super) fn remove_tree(path: &Path) -> Result<()> {
    match unless_missing(fs::remove_dir_all(path)) {
        Err(error) if error.kind() == ErrorKind::ResourceBusy => Ok(()),
        removed => removed.with_context(|| format!("cannot delete {}", path.display())),
    }
}

/// Deletes a directory, unless it has files or is a mount point.
pub(super) fn remove_if_empty(path: &Path) {
    let _ = fs::remove_dir(path);
}

/// The sorted names in a directory. An unreadable one has none.
pub(crate) fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names = Vec::from_iter(entries.filter_map(|it| it.file_name().into_string().ok()));
    names.sort_unstable();
    names
}

pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.with_file_name("."))?.sync_all()
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
