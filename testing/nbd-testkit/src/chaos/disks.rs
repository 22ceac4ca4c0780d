//! Disks that can hang: a file system for each node, in a file.
//!
//! A frozen file system keeps whoever writes to it waiting, as a disk does that no longer answers.
//! It takes root and loop devices. A shell looks after each file system: it thaws and unmounts it
//! also when this process is killed. It freezes nothing but a mounted file system, since the
//! directory of one that is not mounted belongs to the disk of the machine.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use tempfile::TempDir;

use crate::tools;

/// Size of each file system. Its file takes only what is written.
const DISK_BYTES: u64 = 2 << 30;

/// Programs that this needs.
const TOOLS: [&str; 5] = ["mke2fs", "mount", "mountpoint", "umount", "fsfreeze"];

/// Mounts the image `$1` at `$2`, and answers each order with its exit code.
const KEEPER: &str = r#"
PATH=$PATH:/usr/sbin:/sbin
trap '' HUP INT TERM
mount -o loop "$1" "$2" || exit 1
echo 0
while read -r order; do
    mountpoint -q "$2" && fsfreeze "--$order" "$2"
    echo $?
done
mountpoint -q "$2" || exit 0
fsfreeze --unfreeze "$2" 2>/dev/null
umount --lazy "$2"
"#;

/// The disks of all nodes, by their places. Dropping them thaws and unmounts them, and removes them
/// when the nodes have ended. A process that writes to a frozen disk cannot even be killed, so drop
/// them first.
#[derive(Debug)]
pub(super) struct Disks {
    disks: Vec<Disk>,
    _directory: TempDir,
}

#[derive(Debug)]
struct Disk {
    path: PathBuf,
    keeper: Child,
    /// `None` once the keeper is to end.
    orders: Option<ChildStdin>,
    answers: BufReader<ChildStdout>,
    frozen: bool,
}

impl Disks {
    /// Makes and mounts `count` file systems, in files under `parent`.
    ///
    /// # Errors
    /// What this machine lacks.
    pub(super) fn mount(count: usize, parent: Option<&Path>) -> Result<Self, String> {
        let missing = tools::missing(&TOOLS);
        if !missing.is_empty() {
            return Err(format!("they need {}", missing.join(" ")));
        }
        if fs::metadata("/proc/self").map_or(u32::MAX, |data| data.uid()) != 0 {
            return Err("they need root".to_owned());
        }
        let mut builder = tempfile::Builder::new();
        builder.prefix("cinderblock-disks-");
        let directory = match parent {
            Some(parent) => builder.tempdir_in(parent),
            None => builder.tempdir(),
        };
        let directory = directory.map_err(|error| format!("make a directory: {error}"))?;
        let disk = |place: usize| Disk::mount(&directory.path().join(place.to_string()));
        let disks = (0..count).map(disk).collect::<Result<_, _>>()?;
        Ok(Self { disks, _directory: directory })
    }

    /// Where a disk is mounted.
    pub(super) fn path(&self, place: usize) -> &Path {
        &self.disks[place].path
    }

    /// Keeps all writes to a disk waiting.
    ///
    /// # Errors
    /// It cannot be frozen.
    pub(super) fn freeze(&mut self, place: usize) -> Result<(), String> {
        self.disks[place].set_frozen(true)
    }

    /// Lets the writes go on.
    ///
    /// # Errors
    /// It cannot be thawed.
    pub(super) fn thaw(&mut self, place: usize) -> Result<(), String> {
        self.disks[place].set_frozen(false)
    }
}

impl Disk {
    /// Makes a file system, and mounts it in a directory that does not exist yet.
    fn mount(directory: &Path) -> Result<Self, String> {
        let explain = |error| format!("make a disk in {}: {error}", directory.display());
        let (image, path) = (directory.join("image"), directory.join("mnt"));
        fs::create_dir_all(&path).map_err(explain)?;
        File::create(&image).and_then(|file| file.set_len(DISK_BYTES)).map_err(explain)?;
        let mke2fs = tools::tool("mke2fs").ok_or("they need mke2fs")?;
        let made = Command::new(mke2fs).args(["-q", "-F", "-t", "ext4"]).arg(&image).status();
        if !made.map_err(explain)?.success() {
            return Err("mke2fs failed".to_owned());
        }
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", KEEPER, "keeper"]).arg(&image).arg(&path);
        shell.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut keeper = shell.spawn().map_err(explain)?;
        let (orders, answers) = (keeper.stdin.take(), keeper.stdout.take());
        let answers = BufReader::new(answers.ok_or("a shell without output")?);
        let mut disk = Self { path, keeper, orders, answers, frozen: false };
        disk.take_answer().map_err(|_| "they need loop devices")?;
        Ok(disk)
    }

    fn set_frozen(&mut self, frozen: bool) -> Result<(), String> {
        if frozen == self.frozen {
            return Ok(());
        }
        let order = if frozen { "freeze" } else { "unfreeze" };
        let explain = |error| format!("{order} {}: {error}", self.path.display());
        let orders = self.orders.as_mut().ok_or("the disk is gone")?;
        writeln!(orders, "{order}").map_err(explain)?;
        self.take_answer().map_err(|code| format!("{order} {}: {code}", self.path.display()))?;
        self.frozen = frozen;
        Ok(())
    }

    /// Waits until an order is carried out. The error is what the shell said.
    fn take_answer(&mut self) -> Result<(), String> {
        let mut answer = String::new();
        let read = self.answers.read_line(&mut answer);
        match read {
            Ok(_) if answer.trim() == "0" => Ok(()),
            Ok(_) => Err(format!("exit code {:?}", answer.trim())),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The end of its input tells the shell to unmount.
        self.orders = None;
        if let Err(error) = self.keeper.wait() {
            eprintln!("{} may still be mounted: {error}", self.path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::thread;
    use std::time::Duration;

    use super::*;

    // Goal: a frozen disk keeps a write waiting, and no other disk; nothing stays mounted.
    #[test]
    fn a_frozen_disk_keeps_writes_waiting() {
        let mut disks = match Disks::mount(2, None) {
            Ok(disks) => disks,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let paths = [0, 1].map(|place| disks.path(place).to_owned());
        disks.freeze(0).unwrap();
        fs::write(paths[1].join("file"), "1").unwrap();
        let (done, written) = channel();
        let file = paths[0].join("file");
        let writer = thread::spawn(move || {
            fs::write(file, "0").unwrap();
            done.send(()).unwrap();
        });
        assert!(written.recv_timeout(Duration::from_millis(300)).is_err());
        disks.thaw(0).unwrap();
        writer.join().unwrap();
        assert_eq!(fs::read(paths[0].join("file")).unwrap(), b"0");
        drop(disks);
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        assert!(!paths.iter().any(|path| mounts.contains(path.to_str().unwrap())), "{mounts}");
    }
}
