//! A small loop-mounted ext4 file system that a test can fill.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use nbd_testkit::{Ext4Image, tools};
use tempfile::TempDir;

const FILLER: &str = "filler";

/// A mounted file system. Dropping it unmounts it and removes its image.
pub(crate) struct SmallDisk {
    path: PathBuf,
    _directory: TempDir,
}

impl SmallDisk {
    /// Creates and mounts a file system of `bytes` bytes. `Err` names a missing requirement.
    pub(crate) fn mount(bytes: u64) -> Result<Self, String> {
        let missing = tools::missing(&["mke2fs", "mount", "umount"]);
        if !missing.is_empty() {
            return Err(format!("needs {}", missing.join(" ")));
        }
        if fs::metadata("/proc/self").map_or(u32::MAX, |data| data.uid()) != 0 {
            return Err("needs root, to mount".to_owned());
        }
        let directory = TempDir::with_prefix("cinderblock-disk-").expect("make a directory");
        let (empty, path) = (directory.path().join("empty"), directory.path().join("mnt"));
        fs::create_dir(&empty).expect("make a directory");
        fs::create_dir(&path).expect("make a directory");
        let image = Ext4Image::create(&directory.path().join("image"), bytes, &empty);
        let mut mount = Command::new(tools::tool("mount").expect("checked above"));
        let output = mount.args(["-o", "loop"]).arg(image.path()).arg(&path).output();
        let output = output.expect("start mount");
        if !output.status.success() {
            return Err(format!("needs loop devices: {}", message(&output)));
        }
        Ok(Self { path, _directory: directory })
    }

    /// The mount point.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Takes all free space, as the files of another program would. A service that is replacing a
    /// file frees the old one a moment later, so this goes on until no space returns.
    pub(crate) fn fill(&self) {
        let mut filled = self.take_free_space();
        loop {
            std::thread::sleep(Duration::from_millis(1500));
            let before = std::mem::replace(&mut filled, self.take_free_space());
            if filled == before {
                return;
            }
        }
    }

    /// Returns the size of the filler.
    fn take_free_space(&self) -> u64 {
        let path = self.path.join(FILLER);
        let mut file = File::options().create(true).append(true).open(path).unwrap();
        // The file system refuses a large write while it still has room for small ones.
        for bytes in [1 << 20, 1 << 10] {
            let error = loop {
                if let Err(error) = file.write_all(&vec![1; bytes]).and_then(|()| file.sync_all()) {
                    break error;
                }
            };
            assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
            file.sync_all().unwrap();
        }
        file.metadata().unwrap().len()
    }

    /// Undoes [`Self::fill`].
    pub(crate) fn free(&self) {
        fs::remove_file(self.path.join(FILLER)).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let Some(umount) = tools::tool("umount") else { return };
        // Unmount lazily, because a process of a failed test may still use the file system.
        let output = Command::new(umount).arg("--lazy").arg(&self.path).output();
        match output {
            Ok(output) if output.status.success() => {}
            other => eprintln!("cannot unmount {}: {other:?}", self.path.display()),
        }
    }
}

fn message(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ")
}
