//! Exports without a cluster or another process. `nbd-system` has the calls that need a cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use nbd_copy::export::{self, Options, Source};
use nbd_copy::{Failure, FailureKind, LocalSource, Progress, Region, Reporter};
use nbd_testkit::{noise, wait_until};
use tokio::runtime::Runtime;

const SIZE: usize = 8 << 20;
const HALF: u64 = SIZE as u64 / 2;

#[derive(Debug, Default)]
struct Messages(Mutex<Vec<String>>);

impl Reporter for Messages {
    fn info(&self, text: &str) {
        self.0.lock().expect("no reporter panics").push(text.to_owned());
    }

    fn warn(&self, text: &str) {
        self.info(text);
    }

    fn volume_failed(&self, name: &str, failure: &Failure) {
        panic!("{name}: {failure}");
    }
}

/// A volume in memory.
#[derive(Debug)]
struct Memory {
    data: Vec<u8>,
    /// A read of the second half cancels this copy, once this journal has the first half.
    cancels: Option<(Arc<Progress>, PathBuf)>,
}

impl LocalSource for Memory {
    fn size(&self) -> u64 {
        self.data.len() as u64
    }

    fn regions(&self, _offset: u64, len: u64) -> anyhow::Result<Vec<Region>> {
        Ok(vec![Region { len, zero: false }])
    }

    fn read(&self, offset: u64, buffer: Vec<u8>) -> anyhow::Result<Vec<u8>> {
        if let Some((progress, journal)) = self.cancels.as_ref().filter(|_| offset >= HALF) {
            let has_half = |text: String| text.contains(&format!("\"done\":{HALF}"));
            wait_until("the journal", || fs::read_to_string(journal).is_ok_and(has_half));
            progress.cancel();
        }
        Ok(self.data[usize::try_from(offset)?..][..buffer.len()].to_vec())
    }
}

/// Each call has its own runtime, whose end waits for the last writes.
fn run(volume: Memory, file: &Path, progress: &Arc<Progress>) -> Result<(), Failure> {
    let options = Options::raw(nbd_copy::export_name("db")?, file.to_owned());
    let source = Source::local(Arc::new(volume), "memory".to_owned());
    Runtime::new().expect("start threads").block_on(export::to_file(&options, source, progress))
}

/// Cancels an export of `data` in the middle.
fn export_half(data: &[u8], file: &Path) {
    let progress = Progress::new(Arc::new(Messages::default()));
    let cancels = Some((Arc::clone(&progress), file.with_extension("part.journal")));
    let result = run(Memory { data: data.to_vec(), cancels }, file, &progress);
    assert_eq!(result.map_err(|failure| failure.kind()), Err(FailureKind::Cancelled));
    assert!(!file.exists(), "only a complete image gets the name");
}

/// Exports `data`, and returns the transferred bytes and the first message.
fn export_all(data: &[u8], file: &Path) -> (u64, String) {
    let messages = Arc::new(Messages::default());
    let progress = Progress::new(messages.clone());
    assert_eq!(run(Memory { data: data.to_vec(), cancels: None }, file, &progress), Ok(()));
    assert!(fs::read(file).is_ok_and(|image| image == data), "the image differs");
    let first = messages.0.lock().expect("no reporter panics").remove(0);
    (progress.transferred(), first)
}

#[test]
fn a_cancelled_export_resumes() {
    let directory = tempfile::tempdir().unwrap();
    let (data, file) = (noise(1, SIZE), directory.path().join("image"));
    export_half(&data, &file);
    let resumed = "resuming the interrupted export at 4MiB".to_owned();
    assert_eq!(export_all(&data, &file), (HALF, resumed));
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "the journal is removed");
}

#[test]
fn a_cancelled_export_starts_over_if_its_source_has_changed() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("image");
    export_half(&noise(1, SIZE), &file);
    let restarted = "starting over: the volume has changed since the interrupted run".to_owned();
    assert_eq!(export_all(&noise(2, SIZE), &file), (2 * HALF, restarted));
}

#[test]
fn a_call_after_the_cancellation_does_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let progress = Progress::new(Arc::new(Messages::default()));
    progress.cancel();
    let volume = Memory { data: noise(1, SIZE), cancels: None };
    let failure = run(volume, &directory.path().join("image"), &progress).unwrap_err();
    assert_eq!(failure.kind(), FailureKind::Cancelled);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}
