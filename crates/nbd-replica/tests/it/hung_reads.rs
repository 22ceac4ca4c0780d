//! Three in-process replicas on memory disks whose reads can hang.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_log::io::{Disk, DiskFile, DiskLock, MemoryDisk, OpenMode};
use parking_lot::{Condvar, Mutex};

use crate::nodes::{Nodes, cluster};

/// A disk whose reads hang on demand. Writes always succeed.
#[derive(Debug, Clone)]
struct HangingDisk {
    disk: MemoryDisk,
    reads: Arc<ReadGate>,
}

#[derive(Debug, Default)]
struct ReadGate {
    hang: Mutex<bool>,
    changed: Condvar,
}

#[derive(Debug)]
struct HangingFile {
    file: Arc<dyn DiskFile>,
    reads: Arc<ReadGate>,
}

impl HangingDisk {
    fn new(seed: u64) -> Self {
        let disk = MemoryDisk::new(seed);
        // Bypass the page cache, so that client reads reach the disk.
        disk.set_cached_reads(false);
        Self { disk, reads: Arc::default() }
    }

    fn hang(&self, hang: bool) {
        *self.reads.hang.lock() = hang;
        self.reads.changed.notify_all();
    }
}

impl Disk for HangingDisk {
    fn open(&self, name: &str, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.open(name, mode)?;
        Ok(Arc::new(HangingFile { file, reads: Arc::clone(&self.reads) }))
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.disk.exists(name)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.disk.create_dir(dir)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn space_available(&self) -> io::Result<u64> {
        self.disk.space_available()
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn DiskLock>> {
        self.disk.lock(name)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.disk.path(name)
    }
}

impl DiskFile for HangingFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let mut hang = self.reads.hang.lock();
        self.reads.changed.wait_while(&mut hang, |hang| *hang);
        drop(hang);
        self.file.read_exact_at(buf, offset)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn try_read_cached_at(&self, buf: &mut [u8], offset: u64) -> io::Result<bool> {
        self.file.try_read_cached_at(buf, offset)
    }

    fn evict_cached(&self, offset: u64, len: u64) {
        self.file.evict_cached(offset, len);
    }

    fn write_durable_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_durable_at(buf, offset)
    }

    fn write_many_at(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        self.file.write_many_at(writes)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_at(buf, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        self.file.allocate(offset, len)
    }

    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<bool> {
        self.file.punch_hole(offset, len)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}

/// Time limit for replacing the leader: twice the threshold for a stalled disk.
const REPLACED_WITHIN: Duration = Duration::from_secs(5);

// Goal: hanging reads alone trigger a leadership transfer, without any stalled write.
#[test]
fn reads_that_hang_at_the_leader_are_answered_by_another_replica() {
    let disks: Vec<_> = (1..=3).map(HangingDisk::new).collect();
    let nodes = Nodes::start(&cluster(3, 1), &disks, &[]);
    let mut client = nodes.connect(0);
    let content = |at: u8| vec![at + 1; 1 << 20];
    for at in 0..4 {
        client.write(u64::from(at) << 20, &content(at)).unwrap();
    }
    for hung in &disks {
        // Hang each disk in turn, because any node may be the leader.
        hung.hang(true);
        let started = Instant::now();
        assert!(client.read(0, 1 << 20).unwrap() == content(0));
        let waited = started.elapsed();
        println!("a read took {waited:?}");
        hung.hang(false);
        assert!(waited < REPLACED_WITHIN, "a read took {waited:?}");
    }
    drop(client);
    nodes.stop();
}
