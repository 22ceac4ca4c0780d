//! Writes a small file so that readers and crashes see all of it, or the state before.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::Path;

/// How [`write()`] treats a file.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    pub rights: Rights,
    /// Whether the file must survive a power cut once the call has returned.
    pub is_durable: bool,
    /// Otherwise, an existing file stays, and the error is [`io::ErrorKind::AlreadyExists`].
    pub may_replace: bool,
    /// Whether no other process writes the file meanwhile. The temporary file is then `NAME.new`,
    /// so that the next write removes what a crash has left.
    pub is_only_writer: bool,
}

/// Who may use the new file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rights {
    /// This mode, less the umask.
    Mode(u32),
    /// The [rights](crate::attributes::inherit) of the replaced file, or else as `Mode`.
    Inherited(u32),
    /// Exactly this mode, and the group of the directory if this user may set it.
    OfDirectoryGroup(u32),
}

impl Options {
    /// A durable file that replaces an existing one.
    #[must_use]
    pub const fn replacing(rights: Rights) -> Self {
        Self { rights, is_durable: true, may_replace: true, is_only_writer: false }
    }

    /// Like [`Self::replacing`], for the [only writer](Self::is_only_writer).
    #[must_use]
    pub const fn replacing_alone(rights: Rights) -> Self {
        Self { is_only_writer: true, ..Self::replacing(rights) }
    }

    /// A durable file that only its owner can read, and that replaces none.
    pub const NEW_SECRET: Self =
        Self { may_replace: false, ..Self::replacing(Rights::Mode(0o600)) };
}

/// Writes `content` to `path`. A crash can leave a file whose name ends with `.new`.
pub fn write(path: &Path, content: &[u8], options: Options) -> io::Result<()> {
    let directory = path.with_file_name(".");
    let name = path.file_name().ok_or(io::ErrorKind::IsADirectory)?;
    let mut temporary = tempfile::Builder::new();
    temporary.suffix(".new");
    if options.is_only_writer {
        let _ = fs::remove_file(path.with_added_extension("new"));
        temporary.prefix(name).rand_bytes(0);
    }
    let mode = match options.rights {
        Rights::Mode(mode) | Rights::Inherited(mode) => mode,
        Rights::OfDirectoryGroup(_) => 0o600,
    };
    // The errors of `tempfile_in` would name the temporary file, which means nothing to a user.
    let create = |new: &Path| File::options().write(true).create_new(true).mode(mode).open(new);
    let mut file = temporary.make_in(&directory, create)?;
    match options.rights {
        Rights::Mode(_) => {}
        Rights::Inherited(_) => crate::attributes::inherit(file.path(), path)?,
        Rights::OfDirectoryGroup(mode) => {
            // Only root needs this, for the services. It can fail for other users.
            let _ = fchown(&file, None, Some(fs::metadata(&directory)?.gid()));
            file.as_file().set_permissions(Permissions::from_mode(mode))?;
        }
    }
    file.as_file_mut().write_all(content)?;
    if options.is_durable {
        file.as_file().sync_all()?;
    }
    if options.may_replace { file.persist(path) } else { file.persist_noclobber(path) }?;
    if !options.is_durable {
        return Ok(());
    }
    match File::open(&directory) {
        // A user may be allowed to write into a directory, but not to read it.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        opened => opened?.sync_all(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn a_secret_replaces_nothing_and_leaves_no_other_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        write(&path, b"first", Options::NEW_SECRET).unwrap();
        let error = write(&path, b"second", Options::NEW_SECRET).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(mode(&path), 0o600);
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }

    #[test]
    fn the_only_writer_removes_what_a_crash_has_left() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal");
        fs::write(path.with_added_extension("new"), "half").unwrap();
        write(&path, b"whole", Options::replacing_alone(Rights::Mode(0o600))).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }

    #[test]
    fn a_file_may_have_the_longest_name() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("n".repeat(255));
        write(&path, b"count", Options::replacing(Rights::Mode(0o600))).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"count");
    }

    #[test]
    fn a_replacement_has_the_rights_that_the_caller_states() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("settings");
        for (rights, expected) in [
            (Rights::OfDirectoryGroup(0o666), 0o666),
            (Rights::Inherited(0o600), 0o666),
            (Rights::Mode(0o600), 0o600),
        ] {
            let content = format!("{rights:?}");
            write(&path, content.as_bytes(), Options::replacing(rights)).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), content);
            assert_eq!(mode(&path), expected, "{rights:?}");
        }
    }
}
