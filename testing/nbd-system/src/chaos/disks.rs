//! Disks that can hang: one loop-mounted file system for each node.
//!
//! A frozen file system blocks all writers, like an unresponsive disk. Freezing needs root and loop
//! devices. A shell process manages each file system, so that it is thawed and unmounted even if
//! this process is killed. The shell freezes only mount points, because any other directory belongs
//! to the machine's own disk.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use tempfile::TempDir;

use nbd_testkit::tools;

/// Size of each file system. The image file is sparse.
const DISK_BYTES: u64 = 2 << 30;

const TOOLS: [&str; 5] = ["mke2fs", "mount", "mountpoint", "umount", "fsfreeze"];

/// Mounts the image `$1` at `$2`. Then runs each command from stdin, and prints its exit code.
const MOUNT_SCRIPT: &str = r#"
PATH=$PATH:/usr/sbin:/sbin
trap '' HUP INT TERM
mount -o loop "$1" "$2" || exit 1
echo 0
while read -r command; do
    mountpoint -q "$2" && fsfreeze "--$command" "$2"
    echo $?
done
mountpoint -q "$2" || exit 0
fsfreeze --unfreeze "$2" 2>/dev/null
umount --lazy "$2"
"#;

/// The disks of all nodes, by node index. Dropping this value thaws and unmounts them; their space
/// is freed once the nodes exit. Drop the disks before the nodes, because a process that writes to
/// a frozen disk cannot be killed.
#[derive(Debug)]
pub struct Disks {
    disks: Vec<Disk>,
    _directory: TempDir,
}

#[derive(Debug)]
struct Disk {
    path: PathBuf,
    shell: Child,
    /// Set to `None` to make the shell exit.
    commands: Option<ChildStdin>,
    exit_codes: BufReader<ChildStdout>,
    frozen: bool,
}

impl Disks {
    /// Makes and mounts `count` file systems, in files under `parent`.
    ///
    /// # Errors
    /// Names the requirement that this machine does not meet.
    pub fn mount(count: usize, parent: Option<&Path>) -> Result<Self, String> {
        let missing = tools::missing(&TOOLS);
        if !missing.is_empty() {
            return Err(format!("needs {}", missing.join(" ")));
        }
        if fs::metadata("/proc/self").map_or(u32::MAX, |data| data.uid()) != 0 {
            return Err("needs root".to_owned());
        }
        let mut builder = tempfile::Builder::new();
        builder.prefix("cinderblock-disks-");
        let directory = match parent {
            Some(parent) => builder.tempdir_in(parent),
            None => builder.tempdir(),
        };
        let directory = directory.map_err(|error| format!("make a directory: {error}"))?;
        let disk = |index: usize| Disk::mount(&directory.path().join(index.to_string()));
        let disks = (0..count).map(disk).collect::<Result<_, _>>()?;
        Ok(Self { disks, _directory: directory })
    }

    /// Where a disk is mounted.
    pub fn path(&self, index: usize) -> &Path {
        &self.disks[index].path
    }

    /// Blocks all writes to a disk.
    pub fn freeze(&mut self, index: usize) -> Result<(), String> {
        self.disks[index].set_frozen(true)
    }

    /// Unblocks the writes to a disk.
    pub fn thaw(&mut self, index: usize) -> Result<(), String> {
        self.disks[index].set_frozen(false)
    }
}

impl Disk {
    /// Makes a file system, and mounts it in a directory that does not exist yet.
    fn mount(directory: &Path) -> Result<Self, String> {
        let explain = |error| format!("make a disk in {}: {error}", directory.display());
        let (image, path) = (directory.join("image"), directory.join("mnt"));
        fs::create_dir_all(&path).map_err(explain)?;
        File::create(&image).and_then(|file| file.set_len(DISK_BYTES)).map_err(explain)?;
        let mke2fs = tools::tool("mke2fs").ok_or("needs mke2fs")?;
        let made = Command::new(mke2fs).args(["-q", "-F", "-t", "ext4"]).arg(&image).status();
        if !made.map_err(explain)?.success() {
            return Err("mke2fs failed".to_owned());
        }
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", MOUNT_SCRIPT, "disk"]).arg(&image).arg(&path);
        shell.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut shell = shell.spawn().map_err(explain)?;
        let (commands, exit_codes) = (shell.stdin.take(), shell.stdout.take());
        let exit_codes = BufReader::new(exit_codes.ok_or("the shell has no stdout")?);
        let mut disk = Self { path, shell, commands, exit_codes, frozen: false };
        disk.wait_for_command().map_err(|_| "needs loop devices")?;
        Ok(disk)
    }

    fn set_frozen(&mut self, frozen: bool) -> Result<(), String> {
        if frozen == self.frozen {
            return Ok(());
        }
        let command = if frozen { "freeze" } else { "unfreeze" };
        let explain = |error| format!("{command} {}: {error}", self.path.display());
        let commands = self.commands.as_mut().ok_or("the disk is gone")?;
        writeln!(commands, "{command}").map_err(explain)?;
        self.wait_for_command()
            .map_err(|code| format!("{command} {}: {code}", self.path.display()))?;
        self.frozen = frozen;
        Ok(())
    }

    /// Waits until the shell has run a command. The error contains the exit code.
    fn wait_for_command(&mut self) -> Result<(), String> {
        let mut answer = String::new();
        let read = self.exit_codes.read_line(&mut answer);
        match read {
            Ok(_) if answer.trim() == "0" => Ok(()),
            Ok(_) => Err(format!("exit code {:?}", answer.trim())),
            Err(error) => Err(error.to_string()),
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Closing stdin makes the shell unmount the disk.
        self.commands = None;
        if let Err(error) = self.shell.wait() {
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

    // Goal: a frozen disk blocks writes, other disks keep working, and nothing stays mounted.
    #[test]
    fn a_frozen_disk_keeps_writes_waiting() {
        let mut disks = match Disks::mount(2, None) {
            Ok(disks) => disks,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let paths = [0, 1].map(|index| disks.path(index).to_owned());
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
