//! A slow or hung disk for a real node. It needs Linux 5.5 and `cc`, but no privileges.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::node::NodeProcess;

/// The offsets of the delays in the file that the node maps.
const SYNC_DELAY_AT: u64 = 0;
const READ_DELAY_AT: u64 = 8;

/// Delays the system calls by which a node syncs and reads its data directory.
///
/// A new delay applies at once, also to calls that wait already. It outlasts restarts of the node.
#[derive(Debug)]
pub struct SlowDisk {
    delays: File,
}

impl SlowDisk {
    /// Takes effect at the node's next start. At first, nothing is delayed.
    ///
    /// # Panics
    /// If the preloaded library does not build, or its files cannot be written.
    pub fn install(node: &mut NodeProcess) -> Self {
        let data = node.data_directory().to_owned();
        let beside = |name| data.with_file_name(name);
        let (source, library) = (beside("slow_disk.c"), beside("slow_disk.so"));
        fs::write(&source, include_str!("slow_disk.c")).expect("write the slow disk's source");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-pthread", "-o"]).args([&library, &source]);
        assert!(compiler.status().expect("start cc").success(), "the slow disk does not build");
        let path = beside("slow_disk.delays");
        let disk = Self { delays: File::create(&path).expect("create the slow disk's delays") };
        disk.heal();
        let mut set = |name, path: &Path| node.set_environment(name, &path.to_string_lossy());
        set("LD_PRELOAD", &library);
        set("SLOW_DISK_DELAYS", &path);
        // The library compares this path with those in `/proc`, which have no symbolic links.
        let parent = fs::canonicalize(beside("")).expect("resolve a node's directory");
        set("SLOW_DISK_DIRECTORY", &parent.join(data.file_name().unwrap_or_default()));
        disk
    }

    /// Delays each `fsync`, each `fdatasync` and each write with `RWF_DSYNC`.
    pub fn delay_syncs(&self, delay: Duration) {
        self.set(SYNC_DELAY_AT, delay);
    }

    /// Delays each read. Meanwhile, the page cache seems to be empty.
    pub fn delay_reads(&self, delay: Duration) {
        self.set(READ_DELAY_AT, delay);
    }

    /// Stops all reads. As on a disk with a full queue, a read with `RWF_NOWAIT` blocks too.
    pub fn hang_reads(&self) {
        self.delay_reads(Duration::MAX);
    }

    /// Ends all delays.
    pub fn heal(&self) {
        self.delay_syncs(Duration::ZERO);
        self.delay_reads(Duration::ZERO);
    }

    fn set(&self, offset: u64, delay: Duration) {
        let millis = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        self.delays.write_all_at(&millis.to_ne_bytes(), offset).expect("set a delay of the disk");
    }
}
