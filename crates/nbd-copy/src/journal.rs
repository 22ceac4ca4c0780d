//! Saves the progress of a copy, so that repeating the command resumes it.
//!
//! The journal is written after the target is synced, so all recorded progress is durable. The
//! journal also holds checksums of sample pieces. These reveal a changed volume, such as one that
//! was deleted and recreated under the same name.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result};
use nbd_sys::whole_file::{self, Options, Rights};
use serde::{Deserialize, Serialize};

use super::failure::Failure;
use super::failure::FailureKind::Conflict;
use super::file::Identity;
use super::progress::Progress;

/// Maximum number of samples. Above this limit, every second sample is dropped.
const SAMPLES_MAX: usize = 64;

/// The parameters that must be unchanged for a copy to resume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CopyParameters {
    /// `import` or `export`.
    pub(super) what: String,
    /// An import's source, or an export's unfinished target.
    pub(super) file: Option<Identity>,
    pub(super) format: String,
    pub(super) server: String,
    pub(super) volume: String,
    pub(super) volume_size: u64,
}

/// A checksum of data that was copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sample {
    pub(super) offset: u64,
    pub(super) len: u64,
    /// XXH3 of the bytes.
    pub(super) sum: u64,
}

/// The content of a journal file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JournalRecord {
    version: u32,
    pub(super) subject: CopyParameters,
    /// All bytes below this offset are copied.
    pub(super) done: u64,
    /// Samples below `done`, sorted by offset.
    pub(super) samples: Vec<Sample>,
    /// The id of the volume, if known.
    #[serde(default)]
    pub(super) volume_id: Option<String>,
    /// The token of this import's claim on the volume.
    #[serde(default)]
    pub(super) claim: Option<String>,
}

/// An open journal. A lock keeps other copies from using its file.
#[derive(Debug)]
pub(super) struct Journal {
    /// `None` if progress is not saved. An interrupted copy must then start over.
    files: Option<Files>,
}

#[derive(Debug)]
struct Files {
    path: PathBuf,
    /// The lock is on a separate file, because each save replaces the journal file.
    _lock: File,
    lock_path: PathBuf,
    /// If set, a failed save prints one warning instead of failing the copy.
    save_warning: Option<SaveWarning>,
}

#[derive(Debug)]
struct SaveWarning {
    progress: Arc<Progress>,
    printed: AtomicBool,
}

const VERSION: u32 = 1;

impl JournalRecord {
    pub(super) fn new(subject: CopyParameters, volume_id: Option<&str>) -> Self {
        let volume_id = volume_id.map(str::to_owned);
        Self { version: VERSION, subject, done: 0, samples: Vec::new(), volume_id, claim: None }
    }

    /// Adds samples, and thins them out to at most [`SAMPLES_MAX`].
    pub(super) fn add(&mut self, samples: impl IntoIterator<Item = Sample>) {
        self.samples.extend(samples);
        self.samples.sort_unstable_by_key(|sample| sample.offset);
        while self.samples.len() > SAMPLES_MAX {
            let mut keep = false;
            self.samples.retain(|_| {
                keep = !keep;
                keep
            });
        }
    }
}

impl Journal {
    /// Opens the journal at `path`. The file may be missing, but its directory must exist.
    pub(super) fn open(path: PathBuf) -> Result<Self> {
        let lock_path = with_suffix(&path, ".lock");
        let about = || format!("lock {}", lock_path.display());
        let mut options = OpenOptions::new();
        let lock = options.create(true).write(true).truncate(false).open(&lock_path);
        let lock = lock.with_context(about)?;
        match lock.try_lock() {
            Ok(()) => {
                let files = Files { path, _lock: lock, lock_path, save_warning: None };
                Ok(Self { files: Some(files) })
            }
            Err(TryLockError::WouldBlock) => {
                let message = "another nbdctl is running the same copy";
                let message = format!("{message} (it holds {})", lock_path.display());
                Err(Failure::new(Conflict, message).into())
            }
            Err(TryLockError::Error(error)) => Err(error).with_context(about),
        }
    }

    /// Opens the journal for this file, server and volume in the state directory. If that
    /// directory is unusable, the import runs without a journal.
    ///
    /// # Errors
    /// Another nbdctl is running the same import.
    pub(super) fn of_import(
        state_directory: Result<PathBuf, String>,
        file: &str,
        server: &str,
        volume: &str,
        progress: &Arc<Progress>,
    ) -> Result<Self> {
        let name = xxhash_rust::xxh3::xxh3_128(format!("{file}\0{server}\0{volume}").as_bytes());
        let opened = state_directory.map_err(anyhow::Error::msg).and_then(|directory| {
            fs::create_dir_all(&directory)
                .with_context(|| format!("create {}", directory.display()))?;
            Self::open(directory.join(format!("import-{name:032x}.json")))
        });
        match opened {
            Ok(mut journal) => {
                let save_warning =
                    SaveWarning { progress: Arc::clone(progress), printed: AtomicBool::new(false) };
                if let Some(files) = &mut journal.files {
                    files.save_warning = Some(save_warning);
                }
                Ok(journal)
            }
            Err(error) if error.is::<Failure>() => Err(error),
            Err(error) => {
                progress.info(&unsaved_warning(&error));
                Ok(Self { files: None })
            }
        }
    }

    /// Reads the record. Returns `None` if the journal is missing, damaged or of another version.
    pub(super) fn load(&self) -> Result<Option<JournalRecord>> {
        let Some(Files { path, .. }) = &self.files else { return Ok(None) };
        let text = match fs::read(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
        };
        let record = serde_json::from_slice::<JournalRecord>(&text).ok();
        Ok(record.filter(|record| record.version == VERSION))
    }

    /// Replaces the record atomically.
    pub(super) fn store(&self, record: &JournalRecord) -> Result<()> {
        let Some(Files { path, save_warning, .. }) = &self.files else { return Ok(()) };
        match (write(path, record), save_warning) {
            (Err(error), Some(SaveWarning { progress, printed })) => {
                // The previous record is still valid.
                if !printed.swap(true, Ordering::Relaxed) {
                    progress.info(&unsaved_warning(&error));
                }
                Ok(())
            }
            (written, _) => written,
        }
    }

    /// Removes the journal of a completed copy.
    pub(super) fn remove(self) -> Result<()> {
        let Some(Files { path, lock_path, .. }) = &self.files else { return Ok(()) };
        for path in [path, lock_path] {
            match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("remove {}", path.display()));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn write(path: &Path, record: &JournalRecord) -> Result<()> {
    let about = || format!("write {}", path.display());
    let text = serde_json::to_vec(record).with_context(about)?;
    whole_file::write(path, &text, Options::replacing_alone(Rights::Mode(0o666)))
        .with_context(about)
}

/// The warning that an import cannot be resumed.
fn unsaved_warning(error: &anyhow::Error) -> String {
    format!(
        "cannot save the progress, so an interrupted import must start again with --overwrite: \
         {error:#}"
    )
}

/// The path of the journal for an export to `part`.
pub(super) fn of_export(part: &Path) -> PathBuf {
    with_suffix(part, ".journal")
}

/// Appends `suffix` to the file name.
pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> JournalRecord {
        let subject = CopyParameters {
            what: "import".to_owned(),
            file: None,
            format: "raw".to_owned(),
            server: "127.0.0.1:10809".to_owned(),
            volume: "vol1".to_owned(),
            volume_size: 1 << 30,
        };
        JournalRecord::new(subject, None)
    }

    #[test]
    fn load_returns_the_last_stored_record() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal");
        let journal = Journal::open(path.clone()).unwrap();
        assert_eq!(journal.load().unwrap(), None);
        let mut record = record();
        for done in [0, 4096] {
            record.done = done;
            journal.store(&record).unwrap();
            assert_eq!(journal.load().unwrap().as_ref(), Some(&record));
        }
        fs::write(&path, "{\"version\":1, torn").unwrap();
        assert_eq!(journal.load().unwrap(), None, "a torn journal is ignored");
        journal.remove().unwrap();
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 0);
    }

    #[test]
    fn two_copies_do_not_share_a_journal() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("journal");
        let first = Journal::open(path.clone()).unwrap();
        let error = Journal::open(path.clone()).unwrap_err();
        assert!(error.to_string().starts_with("another nbdctl"), "{error}");
        drop(first);
        Journal::open(path).unwrap();
    }

    #[test]
    fn samples_are_few_and_spread() {
        let mut record = record();
        for offset in 0..1000 {
            record.add([Sample { offset, len: 1, sum: offset }]);
        }
        assert!(record.samples.len() <= SAMPLES_MAX);
        assert!(record.samples[0].offset < 100 && record.samples.last().unwrap().offset == 999);
    }
}
