//! The spare file on a real file system, where it can have holes.

use std::sync::Arc;

use nbd_log::io::{Disk as _, DiskFile, FileDisk, OpenMode};
use nbd_store::limits::SPARE_FILE_BYTES;

use crate::common::Node;

/// Leaves the spare file with its full length, but without any space.
fn make_sparse(disk: &FileDisk) -> Arc<dyn DiskFile> {
    let spare = disk.open("spare", OpenMode::CreateOrOpen).unwrap();
    spare.set_len(0).unwrap();
    spare.set_len(SPARE_FILE_BYTES).unwrap();
    spare
}

// Bug: the node trusted the length of the file.
#[test]
fn a_sparse_copy_of_the_spare_file_is_allocated_again() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(FileDisk::open(dir.path()).unwrap());
    let mut node = Node::open(&disk).unwrap();
    let spare = make_sparse(&disk);
    node.checkpointer.keep_spare_file().unwrap();

    // Some file systems cannot allocate space ahead.
    let probe = disk.open("probe", OpenMode::CreateNew).unwrap();
    probe.allocate(0, SPARE_FILE_BYTES).unwrap();
    let holds_space = |file: &dyn DiskFile| file.allocated_bytes().unwrap() >= SPARE_FILE_BYTES;
    assert_eq!(holds_space(&*spare), holds_space(&*probe));
    assert!(node.space.has_spare_file());
}

// Goal: a file system that never shows the allocation causes no endless work.
#[test]
fn a_spare_file_that_stays_sparse_is_filled_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(FileDisk::open(dir.path()).unwrap());
    let mut node = Node::open(&disk).unwrap();
    node.checkpointer.keep_spare_file().unwrap();
    let spare = make_sparse(&disk);
    node.checkpointer.keep_spare_file().unwrap();
    assert!(spare.allocated_bytes().unwrap() < SPARE_FILE_BYTES);
}
