//! The ID of the one device that may write to a volume, and the file that keeps it over a reboot.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::record::read_toml;

const MACHINE_ID: &str = "/etc/machine-id";

/// A random number that identifies a device to the cluster and to the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct WriterId(u128);

#[derive(Debug, Serialize, Deserialize)]
struct WriterFile {
    writer_id: WriterId,
    /// Two machines with one ID could both write. So a copy of the file, as in a cloned image, is
    /// not valid on another machine.
    machine_id: String,
}

impl WriterId {
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// The ID in the file at `path`. Stores a new ID if the file is missing, or if it comes from
    /// another machine.
    ///
    /// # Errors
    /// The file cannot be read or written, or has other content.
    pub fn from_file(path: &Path) -> Result<Self, Error> {
        let machine_id = fs::read_to_string(MACHINE_ID).unwrap_or_default();
        Self::of_machine(path, machine_id.trim()).map_err(Error::file(path))
    }

    fn of_machine(path: &Path, machine_id: &str) -> io::Result<Self> {
        let stored = read_toml::<WriterFile>(path)?;
        if let Some(stored) = stored.filter(|stored| stored.machine_id == machine_id) {
            return Ok(stored.writer_id);
        }
        let new = WriterFile { writer_id: Self::random(), machine_id: machine_id.to_owned() };
        let path = std::path::absolute(path)?;
        let directory = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
        fs::create_dir_all(directory)?;
        // The ID must be on disk before the cluster learns it.
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(toml::to_string(&new).map_err(io::Error::other)?.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        File::open(directory)?.sync_all()?;
        Ok(new.writer_id)
    }
}

impl fmt::Display for WriterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl FromStr for WriterId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let id = u128::from_str_radix(text, 16).ok().map(Self);
        id.filter(|id| id.to_string() == text).ok_or("expected 32 lower-case hexadecimal digits")
    }
}

impl TryFrom<String> for WriterId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<WriterId> for String {
    fn from(id: WriterId) -> Self {
        id.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_has_one_spelling() {
        assert_eq!("0000000000000000000000000000002a".parse(), Ok(WriterId(42)));
        for text in ["", "2a", "0000000000000000000000000000002A", &format!("+{:031}", 1)] {
            assert!(text.parse::<WriterId>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_file_keeps_the_id_only_on_its_machine() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("writers/vol1");
        let id = WriterId::of_machine(&path, "a").unwrap();
        let edited =
            format!("\u{feff}{}", fs::read_to_string(&path).unwrap().replace('\n', "\r\n"));
        fs::write(&path, edited).unwrap();
        assert_eq!(WriterId::of_machine(&path, "a").unwrap(), id);
        assert_ne!(WriterId::of_machine(&path, "clone").unwrap(), id);
    }

    #[test]
    fn another_file_is_not_overwritten() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "root:x:0:0").unwrap();
        WriterId::of_machine(file.path(), "a").unwrap_err();
        assert_eq!(fs::read_to_string(&file).unwrap(), "root:x:0:0");
    }
}
