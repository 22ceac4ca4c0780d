//! The file that lets a machine take its volume back after a crash, without the writer timeout.
//!
//! The machine may not have crashed. It may be cut off, while a second instance starts from the
//! same disk. So each device gets a new ID, and the file only names the ID that it may replace.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use nbd_sys::whole_file::{self, Options, Rights};
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::record::read_toml;
use crate::writer_id::WriterId;

const MACHINE_ID: &str = "/etc/machine-id";

/// The writer IDs with which this machine may still hold a volume.
#[derive(Debug)]
pub struct WriterFile {
    path: PathBuf,
    machine_id: String,
    /// `None` if the file is missing, or comes from another machine.
    content: Option<Content>,
    /// Two attaches at once would disconnect each other, and the file could name the loser.
    _lock: File,
}

/// Releases must read each other's files: add only optional fields.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    writer_id: WriterId,
    /// The ID that `writer_id` replaces. It still holds the volume if that attach was interrupted.
    replaces: Option<WriterId>,
    /// The ID of the newest device, if that device only reads. It never holds the volume.
    reader_id: Option<WriterId>,
    /// A copy of the file in a cloned image must not take the volume from the original machine.
    machine_id: String,
}

impl WriterFile {
    /// Reads the file at `path`, which need not exist. Waits until no other attach uses the file,
    /// and then keeps others waiting until the value is dropped.
    ///
    /// # Errors
    /// The file cannot be read or locked, or has other content.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::of_machine(path, fs::read_to_string(MACHINE_ID).unwrap_or_default().trim())
    }

    fn of_machine(path: &Path, machine_id: &str) -> Result<Self, Error> {
        let read = || read_toml::<Content>(path).map_err(Error::file(path));
        // A path that names another kind of file must not get a lock file.
        read()?;
        let lock = lock(path).map_err(Error::file(path))?;
        let content = read()?.filter(|stored| stored.machine_id == machine_id);
        Ok(Self { path: path.to_owned(), machine_id: machine_id.to_owned(), content, _lock: lock })
    }

    /// The ID of the last device that used the file.
    pub fn newest(&self) -> Option<WriterId> {
        self.content.as_ref().map(|content| content.reader_id.unwrap_or(content.writer_id))
    }

    /// The IDs that may hold the volume, newest first.
    pub(crate) fn ids(&self) -> impl Iterator<Item = WriterId> {
        self.content
            .iter()
            .flat_map(|content| [Some(content.writer_id), content.replaces])
            .flatten()
    }

    /// Records a device that writes.
    pub(crate) fn store(&mut self, id: WriterId, replaces: Option<WriterId>) -> Result<(), Error> {
        let machine_id = self.machine_id.clone();
        self.replace(Content { writer_id: id, replaces, reader_id: None, machine_id })
    }

    /// Records a read-only device, and keeps the IDs that may hold the volume.
    pub(crate) fn store_reader(&mut self, id: WriterId) -> Result<(), Error> {
        let (writer_id, replaces) =
            self.content.as_ref().map_or((id, None), |it| (it.writer_id, it.replaces));
        let machine_id = self.machine_id.clone();
        self.replace(Content { writer_id, replaces, reader_id: Some(id), machine_id })
    }

    /// Replaces the file durably. A crash leaves either the old or the new content.
    fn replace(&mut self, content: Content) -> Result<(), Error> {
        if self.content.as_ref() != Some(&content) {
            write(&self.path, &content).map_err(Error::file(&self.path))?;
            self.content = Some(content);
        }
        Ok(())
    }
}

/// Waits for the lock of `path`. The lock is a file beside it, because each write replaces `path`.
fn lock(path: &Path) -> io::Result<File> {
    let path = std::path::absolute(path)?;
    fs::create_dir_all(path.parent().ok_or(io::ErrorKind::IsADirectory)?)?;
    let mut path = path.into_os_string();
    path.push(".lock");
    // Any user who can open the file can hold the lock.
    let lock = File::options().append(true).create(true).mode(0o600).open(path)?;
    lock.lock()?;
    Ok(lock)
}

fn write(path: &Path, content: &Content) -> io::Result<()> {
    let text = toml::to_string(content).map_err(io::Error::other)?;
    whole_file::write(path, text.as_bytes(), Options::replacing(Rights::Inherited(0o600)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_names_its_ids_only_on_its_machine() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("writers/vol1");
        let ids = |machine| Vec::from_iter(WriterFile::of_machine(&path, machine).unwrap().ids());
        let (new, old) = (WriterId::random(), WriterId::random());
        WriterFile::of_machine(&path, "a").unwrap().store(new, Some(old)).unwrap();
        assert_eq!((ids("a"), ids("clone")), (vec![new, old], vec![]));
        // An editor has saved the file of an earlier release, on a machine without an ID.
        fs::write(&path, format!("\u{feff}writer_id = '{old}'\r\nmachine_id = ''\r\n")).unwrap();
        assert_eq!(ids(""), [old]);
    }

    #[test]
    fn another_file_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "root:x:0:0").unwrap();
        WriterFile::open(file.path()).unwrap_err();
        assert_eq!(fs::read_to_string(&file).unwrap(), "root:x:0:0");
    }
}
