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

/// A sector repeats three words: the value, the volume and the sector number.
const PERIOD: usize = 24;

fn pattern(value: Value, volume: VolumeId, sector: u64) -> [[u8; 8]; 3] {
    [value.0.to_le_bytes(), volume.0.to_le_bytes(), sector.to_le_bytes()]
}

/// Fills whole sectors with `value`, starting at the sector number `first`.
pub fn fill(buffer: &mut [u8], value: Value, volume: VolumeId, first: u64) {
    for (sector, bytes) in (first..).zip(buffer.chunks_exact_mut(SECTOR)) {
        bytes[..PERIOD].copy_from_slice(pattern(value, volume, sector).as_flattened());
        let mut filled = PERIOD;
        while filled < SECTOR {
            bytes.copy_within(..filled.min(SECTOR - filled), filled);
            filled *= 2;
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
    let value = Value(u64::from_le_bytes(bytes.as_chunks().0[0]));
    let start = if value == Value::ZERO { [[0; 8]; 3] } else { pattern(value, volume, sector) };
    let valid =
        bytes[..PERIOD] == *start.as_flattened() && bytes[PERIOD..] == bytes[..SECTOR - PERIOD];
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
