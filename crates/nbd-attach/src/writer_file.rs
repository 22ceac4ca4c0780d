//! The file that lets a machine take its volume back after a crash, without the writer timeout.
//!
//! The machine may not have crashed. It may be cut off, while a second instance starts from the
//! same disk. So each device gets a new ID, and the file only names the ID that it may replace.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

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
}

/// Releases must read each other's files: add only optional fields.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    writer_id: WriterId,
    /// The ID that `writer_id` replaces. It still holds the volume if that attach was interrupted.
    replaces: Option<WriterId>,
    /// A copy of the file in a cloned image must not take the volume from the original machine.
    machine_id: String,
}

impl WriterFile {
    /// Reads the file at `path`, which need not exist.
    ///
    /// # Errors
    /// The file cannot be read, or has other content.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::of_machine(path, fs::read_to_string(MACHINE_ID).unwrap_or_default().trim())
    }

    fn of_machine(path: &Path, machine_id: &str) -> Result<Self, Error> {
        let stored = read_toml::<Content>(path).map_err(Error::file(path))?;
        let content = stored.filter(|stored| stored.machine_id == machine_id);
        Ok(Self { path: path.to_owned(), machine_id: machine_id.to_owned(), content })
    }

    /// The stored IDs, newest first.
    pub(crate) fn ids(&self) -> impl Iterator<Item = WriterId> {
        self.content
            .iter()
            .flat_map(|content| [Some(content.writer_id), content.replaces])
            .flatten()
    }

    /// Replaces the file durably. A crash leaves either the old or the new content.
    pub(crate) fn store(&mut self, id: WriterId, replaces: Option<WriterId>) -> Result<(), Error> {
        let content = Content { writer_id: id, replaces, machine_id: self.machine_id.clone() };
        if self.content.as_ref() != Some(&content) {
            write(&self.path, &content).map_err(Error::file(&self.path))?;
            self.content = Some(content);
        }
        Ok(())
    }
}

fn write(path: &Path, content: &Content) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let directory = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
    fs::create_dir_all(directory)?;
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(toml::to_string(content).map_err(io::Error::other)?.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    File::open(directory)?.sync_all()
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
    }
}
