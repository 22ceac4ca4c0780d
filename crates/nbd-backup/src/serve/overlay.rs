//! The sectors that a client has written. They never reach the repository.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::limits::OVERLAY_BYTES_MAX;

const SECTOR_BYTES: usize = 512;

/// Sectors by their offset. Only the kernel may write, and it reads and writes whole sectors.
#[derive(Default)]
pub(super) struct Overlay(Mutex<BTreeMap<u64, Box<[u8]>>>);

impl Overlay {
    pub(super) fn write(&self, offset: u64, data: &[u8]) -> Result<(), &'static str> {
        if !(offset | data.len() as u64).is_multiple_of(SECTOR_BYTES as u64) {
            return Err("it has a part of a sector");
        }
        let mut sectors = self.0.lock();
        if sectors.len() * SECTOR_BYTES + data.len() > OVERLAY_BYTES_MAX {
            return Err("the changes need too much memory; mount with the option norecovery");
        }
        let offsets = (offset..).step_by(SECTOR_BYTES);
        sectors.extend(offsets.zip(data.chunks(SECTOR_BYTES).map(Box::<[u8]>::from)));
        Ok(())
    }

    /// Replaces the written sectors in `data`, which the backup has at `offset`.
    pub(super) fn apply(&self, offset: u64, data: &mut [u8]) {
        let sectors = self.0.lock();
        for (at, part) in (offset..).step_by(SECTOR_BYTES).zip(data.chunks_mut(SECTOR_BYTES)) {
            if let Some(sector) = sectors.get(&at) {
                let written = &sector[..part.len()];
                part.copy_from_slice(written);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_sees_the_newest_write_of_each_sector() {
        let (overlay, mut data) = (Overlay::default(), vec![9; 2048]);
        overlay.write(1024, &[1; 1024]).unwrap();
        overlay.write(1536, &[2; 512]).unwrap();
        overlay.write(512, &[3; 100]).unwrap_err();
        overlay.apply(512, &mut data);
        assert_eq!(data, [[9_u8; 512], [1; 512], [2; 512], [9; 512]].concat());
    }
}
