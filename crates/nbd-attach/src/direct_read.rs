//! Reads the first block of a device past the page cache, in a child process.
//!
//! No signal ends a read that waits for a connection. In the device manager itself, such a read
//! would keep a killed process from ending, and its lock would keep the next one out. One child
//! serves all devices, because its start costs far more than a read.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, PipeWriter, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Weak, mpsc};
use std::thread;

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use tokio::sync::{RwLock, RwLockWriteGuard};

/// Each running read shares this lock.
static READS: RwLock<()> = RwLock::const_new(());

/// `O_DIRECT` needs an address and a length that are multiples of the device's block size.
#[repr(align(4096))]
struct Block([u8; 4096]);

/// The first read starts the child, and so does the first read after its death.
#[derive(Debug, Default)]
pub struct Reader(Mutex<Option<Child>>);

/// A line to the child is `NUMBER PATH`. Its answer is `NUMBER ERROR`; the error may be empty.
#[derive(Debug)]
struct Child {
    requests: PipeWriter,
    next_number: u64,
    /// Only the thread that reads the answers keeps this alive. Its end thus fails all reads.
    waiting: Weak<Waiting>,
}

type Waiting = Mutex<BTreeMap<u64, mpsc::Sender<String>>>;

impl Reader {
    /// Reads from `path`. `program` is `nbdctl` under any file name. Does nothing while the process
    /// waits for its last reads.
    ///
    /// # Errors
    /// The child cannot start or has ended, or its read fails.
    pub fn read(&self, program: &Path, path: &str) -> io::Result<()> {
        let Ok(_running) = READS.try_read() else { return Ok(()) };
        match self.request(program, path)?.recv() {
            Ok(error) if error.is_empty() => Ok(()),
            Ok(error) => Err(io::Error::other(format!("read {path}: {error}"))),
            Err(_) => Err(io::Error::other("the reading process has ended")),
        }
    }

    fn request(&self, program: &Path, path: &str) -> io::Result<mpsc::Receiver<String>> {
        let mut current = self.0.lock();
        let mut child = match current.take() {
            Some(child) if child.waiting.strong_count() > 0 => child,
            _ => Child::start(program).map_err(|error| {
                io::Error::other(format!("cannot run {}: {error}", program.display()))
            })?,
        };
        let (sender, answer) = mpsc::channel();
        if let Some(waiting) = child.waiting.upgrade() {
            waiting.lock().insert(child.next_number, sender);
        }
        child.requests.write_all(format!("{} {path}\n", child.next_number).as_bytes())?;
        child.next_number += 1;
        *current = Some(child);
        Ok(answer)
    }
}

impl Child {
    fn start(program: &Path) -> io::Result<Self> {
        let ((input, requests), (answers, output)) = (io::pipe()?, io::pipe()?);
        // The parent's flags may override a variable that the child would refuse.
        let variables =
            std::env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"NBD_"));
        let mut process = Command::new(program)
            .arg0("nbd-attach")
            .arg("--read-blocks")
            // A closed terminal must not kill it.
            .process_group(0)
            .env_clear()
            .envs(variables)
            .stdin(input)
            .stdout(output)
            .stderr(Stdio::null())
            .spawn()?;
        let waiting = Arc::<Waiting>::default();
        let child = Self { requests, next_number: 0, waiting: Arc::downgrade(&waiting) };
        thread::Builder::new().name("nbd-answers".to_owned()).spawn(move || {
            for line in BufReader::new(answers).lines().map_while(Result::ok) {
                if let Some((number, error)) = split(&line)
                    && let Some(sender) = waiting.lock().remove(&number)
                {
                    let _ = sender.send(error.to_owned());
                }
            }
            drop(waiting);
            process.wait()
        })?;
        Ok(child)
    }
}

fn split(line: &str) -> Option<(u64, &str)> {
    let (number, text) = line.split_once(' ')?;
    Some((number.parse().ok()?, text))
}

/// Waits for all reads. No new one starts until the guard is dropped.
pub(crate) async fn drain() -> RwLockWriteGuard<'static, ()> {
    READS.write().await
}

/// The work of the child, until its parent ends. Each read has a thread, so that a device without a
/// connection delays no other.
pub(crate) fn serve() -> io::Result<()> {
    for line in io::stdin().lines() {
        let line = line?;
        let (number, path) = split(&line).ok_or(io::ErrorKind::InvalidData)?;
        let path = path.to_owned();
        let answer = move |error: Option<io::Error>| {
            let error = error.map(|error| error.to_string()).unwrap_or_default();
            writeln!(io::stdout(), "{number} {error}")
        };
        if let Err(error) = thread::Builder::new().spawn(move || answer(read(&path).err())) {
            answer(Some(error))?;
        }
    }
    Ok(())
}

fn read(path: &str) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = rustix::fs::open(path, flags, Mode::empty())?;
    let mut block = Block([0; 4096]);
    rustix::io::read(file, &mut block.0)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_drain_waits_for_children_and_admits_no_new_one() {
        let runs_child = || Reader::default().read(Path::new("/bin/false"), "unused").is_err();
        let running = READS.read().await;
        assert!(runs_child());
        let mut drained = std::pin::pin!(drain());
        assert!(tokio::time::timeout(Duration::ZERO, &mut drained).await.is_err());
        assert!(!runs_child());
        drop(running);
        let _guard = drained.await;
        assert!(!runs_child());
    }
}
