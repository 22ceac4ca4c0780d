//! Batches whose whole chunks lie in the data file.

use nbd_log::io::{Disk, MemoryDisk, OpenMode};
use nbd_log::log::{AppendError, LogPosition};
use nbd_model::checksum::crc32c;
use nbd_model::{Epoch, SessionId, VolumeId, encode_write};

use crate::support::{BLOCK, OpenedLog, OwnedRecord, entry, hard_state, open, payload, read_file};

const CHUNK: usize = 1 << 16;
const FIRST_SEGMENT: &str = "log/000000.seg";

fn open_with_slots(disk: &MemoryDisk, slots: &[u64]) -> OpenedLog {
    disk.open("data", OpenMode::CreateOrOpen).unwrap().allocate(0, 16 * CHUNK as u64).unwrap();
    let log = open(disk, 7);
    log.log.segments.slots().set_threshold(CHUNK as u64);
    log.log.segments.slots().lend(slots.to_vec());
    log
}

/// A write of two whole chunks, with 1,000 bytes before them and 2,000 after them.
fn large_write(index: u64) -> OwnedRecord {
    let (offset, bytes) = (CHUNK as u64 - 1000, payload(index, 2 * CHUNK + 3000));
    entry(0, index, encode_write(SessionId(1), Epoch(1), index, VolumeId(1), offset, &bytes))
}

/// Checks reads of the whole entry, and of ranges that cross the borders of its chunks.
fn assert_readable(log: &OpenedLog, record: &OwnedRecord, position: LogPosition) {
    let data = record.data().unwrap();
    for start in (0..data.len()).step_by(997) {
        let mut found = vec![0; data.len() - start];
        log.log.reader.read_uncached(position.plus(start as u64), &mut found).unwrap();
        assert!(found == data[start..], "from byte {start}");
    }
}

#[test]
fn the_bytes_on_disk_match_the_documented_format() {
    let (disk, record) = (MemoryDisk::new(0), large_write(1));
    open_with_slots(&disk, &[3, 9]).append(std::slice::from_ref(&record)).unwrap();
    let data = record.data().unwrap();
    let (head, rest) = data.split_at(64 + 34 * 4 + 1000);
    let mut expected = vec![2, 0, 0, 0];
    for ((offset, slot), chunk) in [(1232_u32, 3_u64), (66_768, 9)].iter().zip(rest.chunks(CHUNK)) {
        expected.extend([offset.to_le_bytes(), crc32c(chunk).to_le_bytes()].concat());
        expected.extend(slot.to_le_bytes());
        assert!(read_file(&disk, "data", slot * CHUNK as u64, CHUNK) == chunk);
    }
    expected.extend([2, 1, 1, data.len() as u64].map(u64::to_le_bytes).concat());
    expected.extend([head, &rest[2 * CHUNK..]].concat());
    let batch = read_file(&disk, FIRST_SEGMENT, BLOCK, 3 * CHUNK);
    assert_eq!(&batch[..8], b"CBLOGREF");
    assert_eq!(batch[52..64], [1, 134_304, crc32c(&expected)].map(u32::to_le_bytes).concat());
    expected.resize(batch.len() - 68, 0);
    assert!(batch[68..] == expected);
}

#[test]
fn recovery_finds_all_records_and_needs_no_unwritten_sector() {
    let disk = MemoryDisk::new(0);
    let records = [large_write(1), entry(0, 2, payload(2, 5000)), large_write(3)];
    let mut log = open_with_slots(&disk, &[0, 1, 2, 5]);
    let mut positions = log.append(&records).unwrap();
    positions.extend(log.append(&[hard_state(0, 1, 1, 3)]).unwrap());
    disk.fail_reads(FIRST_SEGMENT, 20 * BLOCK..21 * BLOCK);
    let recovered = open(&disk, 8);
    assert_eq!(Vec::from_iter(recovered.found.iter().map(|(_, at)| *at)), positions);
    for log in [&log, &recovered] {
        assert_eq!(log.log.segments.slots().in_use(), [0, 1, 2, 5]);
        records.iter().zip(&positions).for_each(|(record, at)| assert_readable(log, record, *at));
    }
}

#[test]
fn an_entry_has_the_same_checksum_wherever_its_chunks_lie() {
    let records = [large_write(1), entry(0, 2, payload(2, 2 * CHUNK)), large_write(3)];
    for slots in [&[][..], &[4], &[0, 1, 7], &[0, 1, 2, 5]] {
        let mut log = open_with_slots(&MemoryDisk::new(0), slots);
        for (record, position) in records.iter().zip(log.append(&records).unwrap()) {
            let data = record.data().unwrap();
            assert_eq!(log.log.writer.entry_checksum(position, data), crc32c(data), "{slots:?}");
        }
    }
}

#[test]
fn a_torn_repetition_does_not_complete_a_torn_batch() {
    let disk = MemoryDisk::new(0);
    open_with_slots(&disk, &[0, 1]).append(&[large_write(1)]).unwrap();
    let segment = disk.open(FIRST_SEGMENT, OpenMode::Existing).unwrap();
    let later_sectors = read_file(&disk, FIRST_SEGMENT, BLOCK + 512, 7 * 512);
    segment.write_at(&[0; 512], BLOCK + 512).unwrap();
    assert!(open(&disk, 8).found.is_empty());
    // The store may reuse the slots now. A repetition with other slots has the same later sectors.
    segment.write_at(&later_sectors, BLOCK + 512).unwrap();
    assert!(open(&disk, 9).found.is_empty());
}

#[test]
fn retries_on_a_full_disk_use_up_no_slots() {
    let (disk, records) = (MemoryDisk::new(0), [large_write(1)]);
    let mut log = open_with_slots(&disk, &[0, 1, 2, 3, 4, 5]);
    log.append(&[hard_state(0, 1, 1, 0)]).unwrap();
    disk.copy_on_write();
    disk.set_capacity(0);
    for _ in 0..3 {
        assert!(matches!(log.append(&records), Err(AppendError::NoSpace)));
        assert!(log.log.segments.slots().reserved() >= 4);
    }
    disk.set_capacity(u64::MAX);
    let position = log.append(&records).unwrap()[0];
    assert_eq!(log.log.segments.slots().reserved(), 6);
    assert_readable(&open(&disk, 8), &records[0], position);
}

#[test]
fn an_append_without_slots_neither_takes_nor_demands_any() {
    let mut log = open_with_slots(&MemoryDisk::new(1), &[0, 1]);
    let write = large_write(1);
    let positions = log.log.writer.without_slots(|writer| writer.append(&[write.record()]));
    assert_readable(&log, &write, positions.unwrap()[0]);
    let slots = log.log.segments.slots();
    assert_eq!((slots.reserved(), slots.take_demand()), (2, 0));
    log.append(&[large_write(2)]).unwrap();
    assert_eq!(log.log.segments.slots().in_use(), [0, 1]);
}
