//! Retention and eviction of covered entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_log::io::{CrashStyle, Disk, MemoryDisk};
use nbd_log::log::{AppendError, LogOptions, LogPosition};
use nbd_model::{LogIndex, ShardId};

use crate::support::{OPTIONS, OpenedLog, SEGMENT, entry, free, open, open_with, payload};

const SHARD: ShardId = ShardId(0);

fn covered(index: u64) -> BTreeMap<ShardId, LogIndex> {
    BTreeMap::from([(SHARD, LogIndex(index))])
}

/// Appends two entries per segment.
fn append(log: &mut OpenedLog, indexes: std::ops::RangeInclusive<u64>) {
    for index in indexes {
        try_append(log, 0, index).unwrap();
    }
}

fn try_append(log: &mut OpenedLog, shard: u32, index: u64) -> Result<LogPosition, AppendError> {
    let half = usize::try_from(SEGMENT / 2).unwrap() - 3 * 4096;
    let positions = log.append(&[entry(shard, index, payload(index, half))])?;
    Ok(positions[0])
}

#[test]
fn retained_entries_stay_though_they_are_covered() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, 1);
    let segments = Arc::clone(&log.log.segments);
    append(&mut log, 1..=8);
    let before = segments.live_bytes();
    assert_eq!(segments.first_kept(SHARD), Some(LogIndex(1)));
    assert_eq!(segments.first_kept(ShardId(1)), None);
    segments.retain(SHARD, LogIndex(2));
    assert_eq!(free(&segments, &covered(6)), 1);
    assert_eq!(segments.first_kept(SHARD), Some(LogIndex(3)));
    // The two retained segments can be evicted, so they must not cause back-pressure.
    assert_eq!(segments.retained_bytes(), 2 * SEGMENT);
    assert_eq!(segments.live_bytes(), before - 3 * SEGMENT);
    assert!(!segments.could_free(&covered(6)));
    segments.retain(SHARD, LogIndex(u64::MAX));
    assert!(segments.could_free(&covered(6)));
    assert_eq!(free(&segments, &covered(6)), 2);
    assert_eq!(segments.retained_bytes(), 0);
    assert_eq!(segments.first_kept(SHARD), Some(LogIndex(7)));
}

// Bug: such segments waited for the next checkpoint, and the log created new files meanwhile.
#[test]
fn segments_are_recycled_when_their_retention_ends() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, 1);
    let segments = Arc::clone(&log.log.segments);
    segments.retain(SHARD, LogIndex::ZERO);
    append(&mut log, 1..=8);
    assert_eq!(free(&segments, &covered(4)), 0);
    for (above, first_kept) in [(2, 3), (u64::MAX, 5)] {
        segments.retain(SHARD, LogIndex(above));
        assert!(!segments.prepare_spare().unwrap(), "no new file is needed");
        assert_eq!(segments.first_kept(SHARD), Some(LogIndex(first_kept)));
    }
    append(&mut log, 9..=12);
    assert_eq!(segments.file_bytes(), 4 * SEGMENT);
    assert_eq!(open(&disk, 2).records().len(), 8, "all uncovered entries remain");
}

#[test]
fn appends_evict_retained_but_not_uncovered_entries() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, 1);
    let segments = Arc::clone(&log.log.segments);
    segments.retain(SHARD, LogIndex::ZERO);
    append(&mut log, 1..=12);
    assert!(matches!(try_append(&mut log, 0, 13), Err(AppendError::Full)));
    assert_eq!(free(&segments, &covered(6)), 0);
    append(&mut log, 13..=14);
    assert_eq!(segments.first_kept(SHARD), Some(LogIndex(3)), "only as many as needed");
    append(&mut log, 15..=18);
    assert_eq!(segments.first_kept(SHARD), Some(LogIndex(7)));
    assert!(matches!(try_append(&mut log, 0, 19), Err(AppendError::Full)));
    let found = open(&disk, 2).records();
    assert_eq!(found.len(), 12, "all uncovered entries remain");
}

#[test]
fn a_full_disk_evicts_retained_entries() {
    let disk = MemoryDisk::new(1);
    disk.set_capacity(3 * SEGMENT + SEGMENT / 2);
    let mut log = open(&disk, 1);
    log.log.segments.retain(SHARD, LogIndex::ZERO);
    append(&mut log, 1..=6);
    assert!(matches!(try_append(&mut log, 0, 7), Err(AppendError::NoSpace)));
    free(&log.log.segments, &covered(2));
    append(&mut log, 7..=8);
    assert!(matches!(try_append(&mut log, 0, 9), Err(AppendError::NoSpace)));
}

#[test]
fn a_pin_keeps_evicted_segments_readable() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, 1);
    let segments = Arc::clone(&log.log.segments);
    segments.retain(SHARD, LogIndex::ZERO);
    append(&mut log, 1..=12);
    free(&segments, &covered(6));
    let pin = log.log.reader.pin();
    assert!(matches!(try_append(&mut log, 0, 13), Err(AppendError::Full)));
    drop(pin);
    append(&mut log, 13..=13);
}

#[test]
fn entries_that_were_written_again_count_once() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, 1);
    let segments = Arc::clone(&log.log.segments);
    append(&mut log, 1..=6);
    append(&mut log, 4..=7);
    assert_eq!(segments.first_kept(SHARD), Some(LogIndex(1)));
    assert_eq!(free(&segments, &covered(2)), 1);
    assert_eq!(segments.first_kept(SHARD), Some(LogIndex(3)));
    // The next batch records the freed segments on disk.
    append(&mut log, 8..=8);
    assert_eq!(open(&disk, 2).log.segments.first_kept(SHARD), Some(LogIndex(3)), "recovered");
}

#[test]
fn discarded_entries_hold_no_segment() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, 1);
    let segments = Arc::clone(&log.log.segments);
    // Entry 5 shares a segment with the entries after the snapshot.
    append(&mut log, 1..=5);
    let floor = segments.next_position();
    segments.discard_before(SHARD, floor, None);
    assert_eq!(segments.first_kept(SHARD), None);
    let first = try_append(&mut log, 0, 4).unwrap();
    assert!(first > floor);
    append(&mut log, 5..=6);
    assert_eq!(segments.first_kept(SHARD), Some(LogIndex(4)));
    assert_eq!(free(&segments, &covered(3)), 2, "discarded entries 4 and 5 hold no segment");

    // Discarding is not persistent, so the caller repeats it after recovery.
    let log = open(&disk, 2);
    let remaining = Some((LogIndex(4), LogIndex(4)));
    log.log.segments.discard_before(SHARD, floor, remaining);
    assert_eq!(log.log.segments.first_kept(SHARD), Some(LogIndex(4)));
}

// Goal: the uncovered entries of a shard without a majority do not block the log. The shard can
// copy them into the reserve, and the older segments can then be freed.
#[test]
fn entries_that_hold_up_the_log_can_be_copied_to_its_end() {
    const STUCK: ShardId = ShardId(1);
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, 1);
    let segments = Arc::clone(&log.log.segments);
    try_append(&mut log, STUCK.0, 1).unwrap();
    try_append(&mut log, STUCK.0, 2).unwrap();
    // Ordinary writes may use five of the six segments.
    let ordinary = |log: &mut OpenedLog, index| {
        let entry = entry(0, index, payload(index, 200_000));
        log.log.writer.append_ordinary(&[entry.record()]).map(|_| ())
    };
    let full = (1..).find(|index| ordinary(&mut log, *index).is_err()).unwrap();
    let all = BTreeMap::from([(SHARD, LogIndex(full - 1)), (STUCK, LogIndex(0))]);
    assert_eq!(free(&segments, &all), 0, "the oldest segment stays");
    assert!(matches!(ordinary(&mut log, full), Err(AppendError::Full)));
    assert!(segments.is_blocked_by(STUCK) && !segments.is_blocked_by(SHARD));

    // One of the stuck shard's two entries has been applied.
    let copy = try_append(&mut log, STUCK.0, 2).unwrap();
    segments.set_tail_start(STUCK, LogIndex(1), copy);
    assert!(!segments.is_blocked_by(SHARD));
    assert_eq!(free(&segments, &all), 0, "entry 1 is applied, but not covered");
    let all = BTreeMap::from([(SHARD, LogIndex(full - 1)), (STUCK, LogIndex(1))]);
    assert!(free(&segments, &all) >= 4);
    assert!(!segments.is_blocked_by(STUCK));
    assert_eq!(segments.first_kept(STUCK), Some(LogIndex(2)));
    ordinary(&mut log, full).unwrap();
}

#[test]
fn a_segment_with_newer_hard_states_stays() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, 1);
    let segments = Arc::clone(&log.log.segments);
    append(&mut log, 1..=3);
    let stored = segments.hard_states();
    append(&mut log, 4..=6);
    // The second segment was active when the hard states were captured.
    assert_eq!(segments.free_through(&covered(6), &stored), 1);
    assert_eq!(free(&segments, &covered(6)), 1);
}

// Goal: lowering the size limit removes existing files, but only those that are no longer needed.
#[test]
fn files_above_a_lowered_bound_are_removed() {
    let disk = MemoryDisk::new(1);
    append(&mut open(&disk, 1), 1..=12);
    let files = |disk: &MemoryDisk| disk.list("log").unwrap().len();
    assert_eq!(files(&disk), 6);

    let options = LogOptions { log_bytes_max: 3 * SEGMENT, ..OPTIONS };
    let mut log = open_with(Arc::new(disk.clone()), options, 2).unwrap();
    let segments = Arc::clone(&log.log.segments);
    let after_crash = || {
        let disk = disk.after_crash_as(CrashStyle::Kept, 0);
        let found = open_with(Arc::new(disk), options, 3).unwrap().records();
        found.last().cloned()
    };
    assert!(!segments.prepare_spare().unwrap());
    assert_eq!(files(&disk), 6, "nothing covers the entries");

    // Retention applies only within the size limit.
    segments.retain(SHARD, LogIndex::ZERO);
    free(&segments, &covered(12));
    let pin = log.log.reader.pin();
    segments.prepare_spare().unwrap();
    assert_eq!(segments.first_kept(SHARD), Some(LogIndex(7)));
    assert_eq!(files(&disk), 6, "the segments are not yet recorded as freed");
    assert!(after_crash().is_some());
    let small = entry(0, 13, payload(13, 10));
    log.append(std::slice::from_ref(&small)).unwrap();
    segments.prepare_spare().unwrap();
    assert_eq!(files(&disk), 6, "the segments are still pinned");
    drop(pin);
    segments.prepare_spare().unwrap();
    assert_eq!((files(&disk), segments.file_bytes()), (3, 3 * SEGMENT));
    assert_eq!(after_crash(), Some(small));

    append(&mut log, 14..=17);
    assert_eq!(files(&disk), 3);
}
