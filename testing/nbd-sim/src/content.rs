//! Sector content that identifies the operation that wrote it, the volume and the sector number.

use nbd_model::VolumeId;

use crate::history::Value;

const SECTOR: usize = 512;
const _: () = assert!(SECTOR as u64 == crate::history::SECTOR_BYTES);

/// A sector whose content no operation wrote to that location.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("sector {sector} of volume {volume} holds data that was never written there")]
pub struct CorruptSector {
    pub volume: VolumeId,
    pub sector: u64,
}

fn pattern(value: Value, volume: VolumeId, sector: u64, word: usize) -> u64 {
    match word % 3 {
        0 => value.0,
        1 => volume.0,
        _ => sector,
    }
}

/// Fills whole sectors with `value`, starting at the sector number `first`.
pub fn fill(buffer: &mut [u8], value: Value, volume: VolumeId, first: u64) {
    for (sector, bytes) in (first..).zip(buffer.chunks_exact_mut(SECTOR)) {
        for (n, word) in bytes.as_chunks_mut::<8>().0.iter_mut().enumerate() {
            *word = pattern(value, volume, sector, n).to_le_bytes();
        }
    }
}

/// Decodes the values of whole sectors, starting at the sector number `first`.
///
/// # Errors
/// If a sector is neither all zeroes nor the output of [`fill`].
pub fn values(buffer: &[u8], volume: VolumeId, first: u64) -> Result<Vec<Value>, CorruptSector> {
    let sectors = (first..).zip(buffer.chunks_exact(SECTOR));
    sectors.map(|(sector, bytes)| value_of(bytes, volume, sector)).collect()
}

fn value_of(bytes: &[u8], volume: VolumeId, sector: u64) -> Result<Value, CorruptSector> {
    let words = bytes.as_chunks::<8>().0;
    let value = Value(u64::from_le_bytes(words[0]));
    let valid = words.iter().enumerate().all(|(n, word)| {
        let expected = if value == Value::ZERO { 0 } else { pattern(value, volume, sector, n) };
        u64::from_le_bytes(*word) == expected
    });
    if valid { Ok(value) } else { Err(CorruptSector { volume, sector }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_and_damage_is_detected() {
        let volume = VolumeId(7);
        let mut buffer = vec![0; 3 * SECTOR];
        fill(&mut buffer[SECTOR..], Value(9), volume, 41);
        let found = values(&buffer, volume, 40);
        assert_eq!(found, Ok(vec![Value::ZERO, Value(9), Value(9)]));
        assert!(values(&buffer, volume, 41).is_err(), "a sector in the wrong place");
        for at in [3, SECTOR + 300, 3 * SECTOR - 1] {
            let mut damaged = buffer.clone();
            damaged[at] ^= 4;
            assert!(values(&damaged, volume, 40).is_err(), "byte {at}");
        }
    }
}
