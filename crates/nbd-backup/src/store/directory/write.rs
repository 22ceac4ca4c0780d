//! Writes a file durably, and leaves nothing that keeps the repository's owner out.
//!
//! Root may write here, in a directory that another user controls. So each step works on an open
//! directory, and a symbolic link cannot make root give other files away.

use std::ffi::OsStr;
use std::fs::{File, Metadata, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use rustix::fs::{AtFlags, Mode, OFlags, mkdirat, openat, renameat, unlinkat};
use rustix::io::Errno;

/// Stores `content` at `path` below the directory `root`: completely or not at all.
pub(super) fn write(root: &File, path: &Path, content: &[u8]) -> io::Result<()> {
    let mut owner = Owner::if_root_writes(&root.metadata()?);
    let mut names = path.iter();
    let name = names.next_back().ok_or(Errno::INVAL)?;
    let (mut directory, mut above) = (root.try_clone()?, Vec::new());
    for name in names {
        let next = enter(&directory, name, &mut owner)?;
        above.push(std::mem::replace(&mut directory, next));
    }
    let (mut file, unfinished) = create_unfinished(&directory, name)?;
    owner.inspect(|owner| owner.receive(&file, 0o666));
    let written = file.write_all(content).and_then(|()| file.sync_all());
    // Some network file systems cannot rename an open file.
    drop(file);
    written
        .and_then(|()| Ok(renameat(&directory, &unfinished, &directory, name)?))
        .inspect_err(|_| _ = unlinkat(&directory, &unfinished, AtFlags::empty()))?;
    // A killed run may have created a directory, and not synced the one above it.
    [directory].iter().chain(above.iter().rev()).try_for_each(File::sync_all)
}

/// Whether `path` is the file `NAME#NUMBER` of a write that has not ended.
pub(super) fn is_unfinished(path: &str) -> bool {
    path.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u32>().is_ok())
}

/// The user and the group to which a repository belongs.
#[derive(Clone, Copy)]
struct Owner {
    user: u32,
    group: u32,
    /// The bits of a mode that they need, whatever root's umask is.
    rights: u32,
}

impl Owner {
    fn if_root_writes(repository: &Metadata) -> Option<Self> {
        let (user, group) = (repository.uid(), repository.gid());
        let rights = if repository.mode() & 0o020 == 0 { 0o700 } else { 0o770 };
        let is_foreign = rustix::process::geteuid().is_root() && (user, group) != (0, 0);
        is_foreign.then_some(Self { user, group, rights })
    }

    /// Takes over `file` if it is root's. Some file systems store no owners, so failures are fine.
    fn receive(self, file: &File, mode_max: u32) {
        let Some(about) = file.metadata().ok().filter(|about| about.uid() == 0) else { return };
        let mode = about.mode() | (self.rights & mode_max);
        if (0, about.gid(), about.mode()) != (self.user, self.group, mode) {
            let _ = file.set_permissions(Permissions::from_mode(mode));
            let _ = fchown(file, Some(self.user), Some(self.group));
        }
    }
}

/// Opens a directory, and creates it if it is missing.
fn enter(parent: &File, name: &OsStr, owner: &mut Option<Owner>) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let open = |more| openat(parent, name, flags | more, Mode::empty()).map(File::from);
    let opened = match open(OFlags::NOFOLLOW) {
        Err(Errno::NOENT) => match mkdirat(parent, name, Mode::from_raw_mode(0o777)) {
            Ok(()) | Err(Errno::EXIST) => open(OFlags::NOFOLLOW),
            Err(error) => Err(error),
        },
        opened => opened,
    };
    match opened {
        Ok(directory) => {
            owner.inspect(|owner| owner.receive(&directory, 0o777));
            Ok(directory)
        }
        // Behind a link, the owner gets files only in a directory that it has already.
        Err(Errno::LOOP | Errno::NOTDIR) => {
            let directory = open(OFlags::empty())?;
            let user = directory.metadata()?.uid();
            *owner = owner.filter(|owner| owner.user == user && user != 0);
            Ok(directory)
        }
        Err(error) => Err(error.into()),
    }
}

fn create_unfinished(directory: &File, name: &OsStr) -> io::Result<(File, String)> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let unfinished = format!("{}#{}", name.display(), rand::random::<u32>());
    let file = openat(directory, &unfinished, flags, Mode::from_raw_mode(0o666))?;
    Ok((file.into(), unfinished))
}
