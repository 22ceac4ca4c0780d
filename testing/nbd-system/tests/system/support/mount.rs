//! Mounts a volume (nbdfuse -> loop device -> ext4), and cleans up even after a failure.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::tools;

use super::command::tool;

/// Timeout for nbdfuse to start, and to exit after the unmount.
const DEADLINE: Duration = Duration::from_secs(20);

/// The capability needed for mounting. Most containers lack it, even for root.
const CAP_SYS_ADMIN: u64 = 1 << 21;

/// Skips the calling test unless this machine can mount a volume.
macro_rules! require_mounts {
    () => {
        nbd_testkit::require_tools![
            "nbdfuse", "nbdcopy", "losetup", "mount", "umount", "mke2fs", "e2fsck",
        ];
        if let Some(reason) = crate::support::mount::missing_requirement() {
            nbd_testkit::tools::skip(file!(), &reason);
            return;
        }
    };
}
pub(crate) use require_mounts;

/// Returns the reason if this machine cannot mount a volume.
pub(crate) fn missing_requirement() -> Option<String> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capabilities = capabilities.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok());
    if capabilities.is_none_or(|set| set & CAP_SYS_ADMIN == 0) {
        return Some("needs root with CAP_SYS_ADMIN".to_owned());
    }
    let devices = ["/dev/fuse", "/dev/loop-control"];
    let closed = |path: &&str| File::options().read(true).write(true).open(path).is_err();
    devices.into_iter().find(closed).map(|device| format!("needs {device}"))
}

/// A mounted volume. Dropping it unmounts the volume and releases the devices.
pub(crate) struct MountedVolume {
    // The fields are declared in drop order.
    directory: Option<MountedDirectory>,
    device: Option<LoopDevice>,
    file: FuseFile,
}

impl MountedVolume {
    /// Mounts the volume at `uri`; mount points are made under `directory`.
    ///
    /// # Panics
    /// If any step fails.
    pub(crate) fn mount(uri: &str, directory: &Path) -> Self {
        Self::mount_with(uri, directory, "rw")
    }

    /// Like [`Self::mount`], for a read-only export. The journal is not replayed.
    pub(crate) fn mount_read_only(uri: &str, directory: &Path) -> Self {
        Self::mount_with(uri, directory, "ro,noload")
    }

    fn mount_with(uri: &str, directory: &Path, options: &str) -> Self {
        let file = FuseFile::mount(uri, &directory.join("file"));
        let device = LoopDevice::attach(&file.path());
        let directory = MountedDirectory::mount(&device.path, &directory.join("root"), options);
        Self { directory: Some(directory), device: Some(device), file }
    }

    /// The root directory of the volume's file system.
    pub(crate) fn root(&self) -> &Path {
        &self.directory.as_ref().expect("mounted until dropped").path
    }

    /// Syncs and unmounts the file system, then releases the loop device and nbdfuse.
    ///
    /// # Panics
    /// If any step fails.
    pub(crate) fn unmount(mut self) {
        let mut directory = self.directory.take().expect("mounted until dropped");
        tool("sync").arg("-f").arg(&directory.path).run();
        tool("umount").arg(&directory.path).run();
        directory.released = true;
        let mut device = self.device.take().expect("attached until dropped");
        tool("losetup").arg("-d").arg(&device.path).run();
        device.released = true;
        assert!(device.wait_detached(), "{} still holds its file", device.path.display());
        tool("umount").arg(&self.file.mount_point).run();
        assert!(self.file.wait_exit(), "nbdfuse still runs after {DEADLINE:?}");
        self.file.released = true;
    }

    /// Cleans up and ignores errors. Use this after the connection to the volume is lost.
    pub(crate) fn abandon(self) {}
}

struct MountedDirectory {
    path: PathBuf,
    released: bool,
}

impl MountedDirectory {
    fn mount(device: &Path, path: &Path, options: &str) -> Self {
        fs::create_dir_all(path).expect("create a mount point");
        tool("mount").args(["-t", "ext4", "-o", options]).arg(device).arg(path).run();
        Self { path: path.to_owned(), released: false }
    }
}

impl Drop for MountedDirectory {
    fn drop(&mut self) {
        if !self.released {
            clean_up("umount", &["-l"], &self.path);
        }
    }
}

/// A loop device on a file.
struct LoopDevice {
    path: PathBuf,
    file: PathBuf,
    released: bool,
}

impl LoopDevice {
    fn attach(file: &Path) -> Self {
        let path = tool("losetup").args(["--find", "--show"]).arg(file).run();
        Self { path: PathBuf::from(path.trim()), file: file.to_owned(), released: false }
    }

    /// Waits until the device releases its backing file. `losetup -d` returns early if another
    /// process, such as a file system prober, has the device open.
    fn wait_detached(&self) -> bool {
        let name = self.path.file_name().expect("a device has a name");
        let backing = Path::new("/sys/block").join(name).join("loop/backing_file");
        let holds = || {
            let file = fs::read_to_string(&backing).unwrap_or_default();
            Path::new(file.trim_end()) == self.file
        };
        let deadline = Instant::now() + DEADLINE;
        while holds() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(10));
        }
        !holds()
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        if !self.released {
            clean_up("losetup", &["-d"], &self.path);
        }
    }
}

/// An nbdfuse process that exposes the volume as a file.
struct FuseFile {
    mount_point: PathBuf,
    process: Child,
    stderr: PathBuf,
    released: bool,
}

impl FuseFile {
    fn mount(uri: &str, mount_point: &Path) -> Self {
        fs::create_dir_all(mount_point).expect("create a mount point");
        let program = tools::tool("nbdfuse").expect("nbdfuse is installed");
        let mut command = Command::new(program);
        let stderr = mount_point.with_extension("stderr");
        let log = File::create(&stderr).expect("create a file");
        command.arg(mount_point.join("volume")).arg(uri).stdin(Stdio::null()).stderr(log);
        let process = command.spawn().expect("start nbdfuse");
        let mount_point = mount_point.to_owned();
        let mut file = Self { mount_point, process, stderr, released: false };
        file.wait_mounted();
        file
    }

    fn wait_mounted(&mut self) {
        let started = Instant::now();
        while !self.path().metadata().is_ok_and(|data| data.size() > 0) {
            let ended = self.process.try_wait().expect("wait for nbdfuse");
            assert!(ended.is_none(), "nbdfuse ended: {ended:?}");
            assert!(started.elapsed() < DEADLINE, "nbdfuse shows nothing after {DEADLINE:?}");
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// The volume as a file.
    fn path(&self) -> PathBuf {
        self.mount_point.join("volume")
    }

    /// Waits for nbdfuse to exit after the unmount. Returns `false` on a timeout.
    fn wait_exit(&mut self) -> bool {
        let started = Instant::now();
        while started.elapsed() < DEADLINE {
            if self.process.try_wait().is_ok_and(|status| status.is_some()) {
                return true;
            }
            thread::sleep(Duration::from_millis(5));
        }
        false
    }
}

impl Drop for FuseFile {
    fn drop(&mut self) {
        if self.released {
            return;
        }
        if thread::panicking() {
            let written = fs::read_to_string(&self.stderr).unwrap_or_default();
            eprintln!("nbdfuse wrote:\n{written}");
        }
        clean_up("umount", &["-l"], &self.mount_point);
        if !self.wait_exit() {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}

/// Runs a clean-up command and only prints failures. The test may already be panicking, or the
/// volume may be lost on purpose.
fn clean_up(name: &str, arguments: &[&str], path: &Path) {
    match tool(name).args(arguments).arg(path).try_outcome() {
        Ok(outcome) if outcome.status.success() => {}
        Ok(outcome) => eprintln!("{name} {}: {outcome}", path.display()),
        Err(error) => eprintln!("{error}"),
    }
}
