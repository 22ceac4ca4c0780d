use super::*;
use crate::io::AlignedBuf;
use crate::limits::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;

fn block(fill: u8) -> AlignedBuf {
    let mut buf = AlignedBuf::zeroed(BLOCK_BYTES);
    buf.fill(fill);
    buf
}

/// A disk with a durable file `f` of `blocks` blocks of ones.
fn disk_with_file(blocks: u8) -> (MemoryDisk, Arc<dyn DiskFile>) {
    let disk = MemoryDisk::new(1);
    let file = disk.open("f", OpenMode::CreateNew).unwrap();
    for n in 0..blocks {
        file.write_durable_at(&block(1), u64::from(n) * BLOCK).unwrap();
    }
    disk.sync_dir("").unwrap();
    (disk, file)
}

fn read(disk: &MemoryDisk, name: &str) -> Vec<u8> {
    let file = disk.open(name, OpenMode::Existing).unwrap();
    let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

const STYLES: [CrashStyle; 4] =
    [CrashStyle::Clean, CrashStyle::Kept, CrashStyle::Blocks, CrashStyle::Sectors];

#[test]
fn synced_contents_survive_and_others_may_not() {
    let (disk, file) = disk_with_file(1);
    file.write_at(&[2; 100], 50).unwrap();
    let all = |disk: &MemoryDisk, fill| read(disk, "f")[50..150].iter().all(|&b| b == fill);
    assert!(all(&disk, 2));
    assert!(all(&disk.after_crash_as(CrashStyle::Clean, 0), 1));
    assert!(all(&disk.after_crash_as(CrashStyle::Kept, 0), 2));
    let kept = (0..50).filter(|&seed| all(&disk.after_crash_as(CrashStyle::Blocks, seed), 2));
    assert!((1..50).contains(&kept.count()));
    file.sync().unwrap();
    for style in STYLES {
        assert!(all(&disk.after_crash_as(style, 0), 2));
    }
}

// Goal: after a crash, each unsynced block or sector independently has any of its versions.
#[test]
fn crashes_tear_and_reorder() {
    let (disk, file) = disk_with_file(2);
    for fill in [2, 3] {
        file.write_many_at(&[(0, &block(fill)), (BLOCK, &block(fill))]).unwrap();
    }
    let mut pairs = BTreeSet::new();
    let mut torn = false;
    for seed in 0..200 {
        let found = read(&disk.after_crash_as(CrashStyle::Blocks, seed), "f");
        assert!(found.chunks(BLOCK_BYTES).all(|b| b.iter().all(|x| *x == b[0])));
        pairs.insert((found[0], found[BLOCK_BYTES]));
        let found = read(&disk.after_crash_as(CrashStyle::Sectors, seed), "f");
        assert!(found.chunks(512).all(|b| b.iter().all(|x| *x == b[0])));
        torn |= found[0] != found[512];
        let again = read(&disk.after_crash_as(CrashStyle::Sectors, seed), "f");
        assert!(found == again, "the same seed gives the same result");
    }
    assert_eq!(pairs.len(), 9);
    assert!(torn);
}

#[test]
fn a_durable_write_covers_its_own_bytes_only() {
    let (disk, file) = disk_with_file(2);
    file.write_at(&block(2), BLOCK).unwrap();
    file.write_durable_at(&block(3), 0).unwrap();
    let found = read(&disk.after_crash_as(CrashStyle::Clean, 0), "f");
    assert_eq!((found[0], found[BLOCK_BYTES]), (3, 1));
}

#[test]
fn names_are_durable_once_their_directory_is_synced() {
    let disk = MemoryDisk::new(1);
    disk.create_dir("d").unwrap();
    disk.sync_dir("").unwrap();
    disk.open("d/a", OpenMode::CreateNew).unwrap().sync().unwrap();
    assert_eq!(disk.list("d").unwrap(), ["a"]);
    let after = |disk: &MemoryDisk, style| disk.after_crash_as(style, 0).list("d").unwrap();
    assert_eq!(after(&disk, CrashStyle::Clean), [""; 0]);
    assert_eq!(after(&disk, CrashStyle::Kept), ["a"]);
    disk.sync_dir("d").unwrap();
    disk.rename("d/a", "d/b").unwrap();
    assert_eq!(disk.list("d").unwrap(), ["b"]);
    for seed in 0..20 {
        let found = after(&disk.after_crash_as(CrashStyle::Blocks, seed), CrashStyle::Clean);
        assert!(found == ["a"] || found == ["b"], "{found:?}");
    }
    disk.sync_dir("d").unwrap();
    disk.remove("d/b").unwrap();
    assert_eq!(after(&disk, CrashStyle::Clean), ["b"]);
    disk.sync_dir("d").unwrap();
    assert_eq!(after(&disk, CrashStyle::Clean), [""; 0]);
}

#[test]
fn all_operations_fail_after_a_scheduled_crash() {
    let (disk, file) = disk_with_file(1);
    let n = disk.sync_points();
    assert_eq!(n, 2);
    disk.crash_at(n + 2);
    file.sync().unwrap();
    let error = file.write_durable_at(&block(9), 0).unwrap_err();
    assert!(MemoryDisk::is_crash(&error) && disk.crashed());
    assert!(MemoryDisk::is_crash(&file.len().unwrap_err()));
    assert!(MemoryDisk::is_crash(&disk.list("").unwrap_err()));
    let found: BTreeSet<_> =
        (0..20).map(|s| read(&disk.after_crash_as(CrashStyle::Blocks, s), "f")[0]).collect();
    assert_eq!(found, BTreeSet::from([1, 9]));
}

// Goal: as with fsync on Linux, a failed sync leaves the data readable but never durable.
#[test]
fn a_later_sync_does_not_repair_a_failed_sync() {
    let (disk, file) = disk_with_file(1);
    disk.fail_sync_at(disk.sync_points() + 1);
    file.write_at(&[5], 0).unwrap();
    let error = file.sync().unwrap_err();
    assert!(!MemoryDisk::is_crash(&error));
    file.sync().unwrap();
    assert_eq!(read(&disk, "f")[0], 5);
    assert_eq!(read(&disk.after_crash_as(CrashStyle::Kept, 0), "f")[0], 1);
}

#[test]
fn capacity_is_enforced_and_space_is_reclaimed() {
    let disk = MemoryDisk::new(1);
    disk.set_capacity(3 * BLOCK);
    let file = disk.open("f", OpenMode::CreateNew).unwrap();
    file.allocate(0, 2 * BLOCK).unwrap();
    assert_eq!((disk.space_available().unwrap(), file.len().unwrap()), (BLOCK, 2 * BLOCK));
    file.write_at(&[1; 10], BLOCK - 5).unwrap();
    let full = file.allocate(0, 4 * BLOCK).unwrap_err();
    assert_eq!(full.kind(), io::ErrorKind::StorageFull);
    assert_eq!(file.len().unwrap(), 2 * BLOCK);
    file.set_len(100 * BLOCK).unwrap();
    assert_eq!(disk.space_available().unwrap(), BLOCK);
    file.set_len(0).unwrap();
    assert_eq!(disk.space_available().unwrap(), 3 * BLOCK);
    file.write_at(&[1; BLOCK_BYTES], 0).unwrap();
    disk.remove("f").unwrap();
    assert_eq!(disk.space_available().unwrap(), 3 * BLOCK);
}

#[test]
fn only_an_exempt_file_grows_on_a_full_disk() {
    let disk = MemoryDisk::new(1);
    disk.set_capacity(0);
    disk.exempt_from_capacity("exempt");
    for disk in [disk.after_crash(0), disk] {
        let write = |name| disk.open(name, OpenMode::CreateNew).unwrap().write_at(&[1], 0);
        write("exempt").unwrap();
        assert_eq!(write("other").unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}

#[test]
fn truncated_bytes_do_not_reappear() {
    let (disk, file) = disk_with_file(2);
    file.set_len(BLOCK + 10).unwrap();
    file.set_len(2 * BLOCK).unwrap();
    let found = read(&disk, "f");
    assert!(found[..BLOCK_BYTES + 10].iter().all(|&b| b == 1));
    assert!(found[BLOCK_BYTES + 10..].iter().all(|&b| b == 0));
    assert_eq!(read(&disk.after_crash_as(CrashStyle::Clean, 0), "f"), [1; 2 * BLOCK_BYTES]);
    file.sync().unwrap();
    assert_eq!(read(&disk.after_crash_as(CrashStyle::Clean, 0), "f"), found);
}

#[test]
fn opening_locking_and_reading_follow_the_contract() {
    let (disk, file) = disk_with_file(1);
    let kind = |r: io::Result<Arc<dyn DiskFile>>| r.unwrap_err().kind();
    assert_eq!(kind(disk.open("g", OpenMode::Existing)), io::ErrorKind::NotFound);
    assert_eq!(kind(disk.open("f", OpenMode::CreateNew)), io::ErrorKind::AlreadyExists);
    assert_eq!(kind(disk.open("no/f", OpenMode::CreateNew)), io::ErrorKind::NotFound);
    assert_eq!(disk.open("f", OpenMode::CreateOrOpen).unwrap().len().unwrap(), BLOCK);
    assert!(disk.exists("f").unwrap() && !disk.exists("g").unwrap());

    let held = disk.lock("lock").unwrap();
    assert_eq!(disk.lock("lock").unwrap_err().kind(), io::ErrorKind::WouldBlock);
    drop(held);
    disk.lock("lock").unwrap();

    let mut buf = [0; 10];
    let error = file.read_exact_at(&mut buf, BLOCK - 5).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    assert!(file.try_read_cached_at(&mut buf, BLOCK - 10).unwrap());
    assert!(!file.try_read_cached_at(&mut buf, BLOCK - 5).unwrap());
    disk.set_cached_reads(false);
    assert!(!file.try_read_cached_at(&mut buf, 0).unwrap());
    disk.flip_bit("f", 3);
    file.read_exact_at(&mut buf, 0).unwrap();
    assert_eq!(buf, [1, 1, 1, 0, 1, 1, 1, 1, 1, 1]);
}

#[test]
fn a_bad_sector_is_unreadable_until_it_is_written() {
    let (disk, file) = disk_with_file(4);
    disk.fail_reads("f", BLOCK..3 * BLOCK);
    let mut buf = [0; 10];
    let refused = |disk: &MemoryDisk, offset| {
        let file = disk.open("f", OpenMode::Existing).unwrap();
        let result = file.read_exact_at(&mut [0; 10], offset);
        result
            .is_err_and(|error| error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()))
    };
    file.read_exact_at(&mut buf, BLOCK - 10).unwrap();
    assert!(refused(&disk, BLOCK - 9) && refused(&disk, 3 * BLOCK - 1));
    assert!(!file.try_read_cached_at(&mut buf, BLOCK).unwrap(), "bad sectors are not cached");
    assert!(refused(&disk.after_crash(1), BLOCK));
    file.write_durable_at(&block(7), BLOCK).unwrap();
    file.read_exact_at(&mut buf, 2 * BLOCK - 10).unwrap();
    assert_eq!(buf, [7; 10]);
    assert!(refused(&disk, 2 * BLOCK));
    file.write_at(&block(8), 2 * BLOCK).unwrap();
    assert!(!refused(&disk, 2 * BLOCK) && !refused(&disk, 3 * BLOCK - 1));
}

#[test]
fn one_bit_of_one_read_is_flipped_until_the_cache_is_dropped() {
    let (disk, file) = disk_with_file(1);
    let mut buf = [0; 4];
    disk.flip_bit_in_read(disk.reads() + 2, 8 + 32);
    let mut read = || file.read_exact_at(&mut buf, 0).map(|()| buf).unwrap();
    assert_eq!([read(), read(), read()], [[1; 4], [1, 0, 1, 1], [1, 0, 1, 1]]);
    file.evict_cached(0, 1);
    assert_eq!(read(), [1, 0, 1, 1]);
    file.evict_cached(0, BLOCK);
    assert_eq!(read(), [1; 4]);
}

#[test]
fn a_punched_range_reads_as_zeroes_and_takes_no_space() {
    let (disk, file) = disk_with_file(4);
    disk.set_capacity(4 * BLOCK);
    assert!(file.punch_hole(BLOCK, 2 * BLOCK + 10).unwrap());
    let expected: Vec<u8> =
        (0..4 * BLOCK).map(|at| u8::from(!(BLOCK..3 * BLOCK + 10).contains(&at))).collect();
    assert!(read(&disk, "f") == expected);
    assert_eq!(disk.space_available().unwrap(), 2 * BLOCK);
    assert!(read(&disk.after_crash_as(CrashStyle::Clean, 0), "f").iter().all(|byte| *byte == 1));
    disk.disable_hole_punching();
    assert!(!file.punch_hole(0, BLOCK).unwrap());
    assert!(read(&disk, "f") == expected);
}

#[test]
fn blocking_operations_call_the_hook() {
    use std::sync::atomic::{AtomicU32, Ordering};
    static HOOK_CALLS: AtomicU32 = AtomicU32::new(0);
    let (disk, file) = disk_with_file(1);
    disk.on_wait(|| _ = HOOK_CALLS.fetch_add(1, Ordering::Relaxed));
    let hook_calls = |act: &dyn Fn()| {
        let before = HOOK_CALLS.load(Ordering::Relaxed);
        act();
        HOOK_CALLS.load(Ordering::Relaxed) - before
    };
    assert_eq!(hook_calls(&|| file.sync().unwrap()), 1);
    assert_eq!(hook_calls(&|| file.read_exact_at(&mut [0; 8], 0).unwrap()), 1);
    assert_eq!(hook_calls(&|| assert!(file.try_read_cached_at(&mut [0; 8], 0).unwrap())), 0);
    assert_eq!(hook_calls(&|| _ = read(&disk.after_crash(1), "f")), 2, "opened and read");
}
