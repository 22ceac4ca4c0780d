//! Tracks the legal values of each sector in one thread's region.
//!
//! A thread has at most one in-flight write for each sector. Other writes may have been lost with
//! their connection. A lost write takes effect at most once, at any later time. A read may
//! therefore return any value that the sector held while the read was in flight, or a lost value
//! that has not been read yet.

use std::collections::HashMap;
use std::ops::Range;

/// Unit of consistency of a volume.
pub(super) const SECTOR: usize = 512;

/// Value of a sector that is all zeroes: unwritten, trimmed or zeroed. Unlike other values, it does
/// not identify a single write.
pub(super) const ZERO: u64 = 0;

/// Size of the stamp that is repeated to fill a sector. A stamp holds the sector number and value.
const STAMP_BYTES: usize = 16;

/// Mixed into the sector number, so that a stamp is unlikely to match other data.
const SECTOR_MARK: u64 = 0x5ec7_0000_0000_0000;

/// Appends the content of a sector that holds `value`. `index` is its number in the volume.
pub(super) fn content(index: usize, value: u64, into: &mut Vec<u8>) {
    if value == ZERO {
        into.resize(into.len() + SECTOR, 0);
        return;
    }
    let stamp = stamp(index, value);
    for _ in 0..SECTOR / STAMP_BYTES {
        into.extend_from_slice(&stamp);
    }
}

fn stamp(index: usize, value: u64) -> [u8; STAMP_BYTES] {
    let mut stamp = [0; STAMP_BYTES];
    stamp[..8].copy_from_slice(&(index as u64 ^ SECTOR_MARK).to_le_bytes());
    stamp[8..].copy_from_slice(&value.to_le_bytes());
    stamp
}

/// Decodes the value of a sector from its content.
///
/// # Errors
/// If the content is torn or belongs to another sector.
pub(super) fn value_in(index: usize, content: &[u8]) -> Result<u64, String> {
    if content.iter().all(|byte| *byte == 0) {
        return Ok(ZERO);
    }
    let mut value = [0; 8];
    value.copy_from_slice(&content[8..STAMP_BYTES]);
    let value = u64::from_le_bytes(value);
    let expected = stamp(index, value);
    if content.chunks_exact(STAMP_BYTES).all(|piece| piece == expected) {
        return Ok(value);
    }
    let shown = |piece: &[u8]| piece.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let (first, last) = (&content[..STAMP_BYTES], &content[SECTOR - STAMP_BYTES..]);
    Err(format!("sector {index} is torn or misplaced: {} ... {}", shown(first), shown(last)))
}

/// An in-flight read, and the values that were overwritten in its sectors since it was sent.
#[derive(Debug)]
pub(super) struct InFlightRead {
    pub(super) sectors: Range<usize>,
    former: HashMap<usize, Vec<u64>>,
}

impl InFlightRead {
    pub(super) fn new(sectors: Range<usize>) -> Self {
        Self { sectors, former: HashMap::new() }
    }
}

#[derive(Debug, Clone)]
struct Sector {
    /// The possible current values. There can be several after a read returned a lost write.
    now: Vec<u64>,
    /// Values of lost writes, which may take effect at any time.
    lost: Vec<u64>,
    /// The value of the in-flight write.
    writing: Option<u64>,
}

/// The expected state of a region. Sector numbers are relative to the start of the region.
#[derive(Debug)]
pub(super) struct Region {
    /// Number of the first sector in the volume.
    first: usize,
    sectors: Vec<Sector>,
}

impl Region {
    /// A region of `len` sectors that are all zeroes.
    pub(super) fn new(first: usize, len: usize) -> Self {
        let sector = Sector { now: vec![ZERO], lost: Vec::new(), writing: None };
        Self { first, sectors: vec![sector; len] }
    }

    pub(super) fn len(&self) -> usize {
        self.sectors.len()
    }

    /// Byte offset of the region in the volume.
    pub(super) fn offset(&self) -> usize {
        self.first * SECTOR
    }

    /// Byte offset of the region's end, exclusive.
    pub(super) fn end(&self) -> usize {
        (self.first + self.sectors.len()) * SECTOR
    }

    /// Converts a sector number in the region to a sector number in the volume.
    pub(super) fn volume_sector(&self, sector: usize) -> usize {
        self.first + sector
    }

    /// Whether any of the sectors has an in-flight write.
    pub(super) fn is_busy(&self, sectors: Range<usize>) -> bool {
        self.sectors[sectors].iter().any(|sector| sector.writing.is_some())
    }

    /// Records that a mutation of these sectors was sent.
    pub(super) fn begin(&mut self, sectors: Range<usize>, value: u64) {
        for sector in &mut self.sectors[sectors] {
            sector.writing = Some(value);
        }
    }

    /// Records that a mutation was acknowledged. `reads` are the in-flight reads.
    pub(super) fn finish<'a>(
        &mut self,
        sectors: Range<usize>,
        reads: impl Iterator<Item = &'a mut InFlightRead>,
    ) {
        let mut reads: Vec<_> = reads.filter(|read| overlap(&read.sectors, &sectors)).collect();
        for index in sectors {
            let sector = &mut self.sectors[index];
            if let Some(value) = sector.writing.take() {
                let before = std::mem::replace(&mut sector.now, vec![value]);
                note_former(&mut reads, index, &before);
            }
        }
    }

    /// Records that a mutation will never be answered, because its connection is lost.
    pub(super) fn lose(&mut self, sectors: Range<usize>) {
        for sector in &mut self.sectors[sectors] {
            sector.lost.extend(sector.writing.take());
        }
    }

    /// Checks the `content` that `read` returned. `reads` are the other in-flight reads.
    ///
    /// # Errors
    /// If a sector has an illegal value.
    pub(super) fn check<'a>(
        &mut self,
        read: &InFlightRead,
        content: &[u8],
        reads: impl Iterator<Item = &'a mut InFlightRead>,
    ) -> Result<(), String> {
        let others = reads.filter(|other| overlap(&other.sectors, &read.sectors));
        let mut others: Vec<_> = others.collect();
        for (index, content) in read.sectors.clone().zip(content.chunks_exact(SECTOR)) {
            let value = value_in(self.first + index, content)?;
            let former = read.former.get(&index).map_or(&[][..], Vec::as_slice);
            let sector = &mut self.sectors[index];
            let known = sector.now.contains(&value)
                || sector.writing == Some(value)
                || former.contains(&value);
            if !known && !sector.lost.contains(&value) {
                let index = self.first + index;
                return Err(format!(
                    "sector {index} holds {value:#x}: not {sector:x?}, {former:x?}"
                ));
            }
            // Only a lost write explains this value. That write cannot take effect again.
            if !known {
                let at = sector.lost.iter().position(|lost| *lost == value);
                at.map(|at| sector.lost.swap_remove(at));
                sector.now.push(value);
            }
            // No write overlapped with this read, so the read determines the current value.
            if former.is_empty() && sector.writing.is_none() && sector.now.len() > 1 {
                let before = std::mem::replace(&mut sector.now, vec![value]);
                note_former(&mut others, index, &before);
            }
        }
        Ok(())
    }

    /// Like [`check`](Self::check), for whole sectors from the byte `offset` in the volume. No
    /// requests may be in flight.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub(super) fn check_all(&mut self, offset: usize, content: &[u8]) -> Result<(), String> {
        let start = offset / SECTOR - self.first;
        let read = InFlightRead::new(start..start + content.len() / SECTOR);
        self.check(&read, content, std::iter::empty())
    }
}

fn overlap(one: &Range<usize>, other: &Range<usize>) -> bool {
    one.start < other.end && other.start < one.end
}

/// Records overwritten values, which in-flight reads may still return.
fn note_former(reads: &mut [&mut InFlightRead], index: usize, before: &[u64]) {
    for read in reads.iter_mut().filter(|read| read.sectors.contains(&index)) {
        read.former.entry(index).or_default().extend_from_slice(before);
    }
}

#[cfg(test)]
mod tests {
    use std::iter::empty;

    use super::*;

    fn sector(value: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        content(10, value, &mut bytes);
        bytes
    }

    fn reads(region: &mut Region, value: u64) -> bool {
        region.check(&InFlightRead::new(0..1), &sector(value), empty()).is_ok()
    }

    fn region() -> Region {
        Region::new(10, 1)
    }

    fn written(value: u64) -> Region {
        let mut region = region();
        region.begin(0..1, value);
        region.finish(0..1, empty());
        region
    }

    #[test]
    fn reads_return_only_acknowledged_or_in_flight_values() {
        let mut region = written(7);
        assert!(reads(&mut region, 7) && !reads(&mut region, ZERO) && !reads(&mut region, 8));
        region.begin(0..1, 8);
        assert!(reads(&mut region, 7) && reads(&mut region, 8) && !reads(&mut region, ZERO));
        region.finish(0..1, empty());
        assert!(!reads(&mut region, 7) && reads(&mut region, 8));
    }

    #[test]
    fn torn_and_misplaced_content_is_rejected() {
        let mut torn = sector(7);
        torn[SECTOR - 1] ^= 1;
        assert!(value_in(10, &torn).is_err());
        assert!(value_in(11, &sector(7)).is_err());
        assert_eq!(value_in(10, &sector(7)), Ok(7));
        assert_eq!(value_in(10, &sector(ZERO)), Ok(ZERO));
    }

    #[test]
    fn a_lost_write_happens_late_once_or_never() {
        let mut region = written(7);
        region.begin(0..1, 8);
        region.lose(0..1);
        assert!(reads(&mut region, 7));
        region.begin(0..1, 9);
        region.finish(0..1, empty());
        assert!(reads(&mut region, 9) && !reads(&mut region, 7));
        // The lost write takes effect late, and replaces the newer value.
        assert!(reads(&mut region, 8) && !reads(&mut region, 9));
        region.begin(0..1, 10);
        region.finish(0..1, empty());
        assert!(reads(&mut region, 10) && !reads(&mut region, 8));
    }

    #[test]
    fn a_read_may_return_any_value_held_while_it_was_in_flight() {
        let mut region = written(7);
        let mut read = InFlightRead::new(0..1);
        for value in [8, 9] {
            region.begin(0..1, value);
            region.finish(0..1, std::iter::once(&mut read));
        }
        for value in [7, 8, 9] {
            assert!(region.check(&read, &sector(value), empty()).is_ok(), "{value}");
        }
        assert!(region.check(&read, &sector(ZERO), empty()).is_err());
        assert!(!reads(&mut region, 8));
    }

    #[test]
    fn a_concurrent_read_may_miss_a_lost_write_that_another_read_saw() {
        let mut region = written(7);
        region.begin(0..1, 8);
        region.lose(0..1);
        let mut other = InFlightRead::new(0..1);
        let read = InFlightRead::new(0..1);
        region.check(&read, &sector(8), std::iter::once(&mut other)).unwrap();
        assert!(region.check(&other, &sector(7), empty()).is_ok());
        assert!(!reads(&mut region, 7));
    }
}
