//! Work on every byte of a buffer.
//!
//! The profile `release` optimizes `nbdctl` for size, so its copies call these functions. They
//! must stay concrete and must not be inlined, or the caller would compile them.

/// Whether all bytes are zero.
#[must_use]
#[inline(never)]
pub fn is_zero(data: &[u8]) -> bool {
    static ZEROES: [u8; 4096] = [0; 4096];
    data.chunks(ZEROES.len()).all(|part| *part == ZEROES[..part.len()])
}

/// The XXH3-64 hash of `data`.
#[must_use]
#[inline(never)]
pub fn checksum(data: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(data)
}

/// Shortens `buffer` to `len` bytes, or extends it with zeroes.
#[inline(never)]
pub fn resize(buffer: &mut Vec<u8>, len: usize) {
    buffer.resize(len, 0);
}

/// A checksum of a sparse image. Holes and written zeroes give the same result, so it survives
/// tools that fill or create holes.
///
/// The result is the XXH3-128 hash of the offset (8 bytes, little-endian) and the content of each
/// 4 KiB block that is not all zeroes, followed by the size of the image (8 bytes).
#[derive(Clone, Default)]
pub struct ImageChecksum(xxhash_rust::xxh3::Xxh3Default);

impl ImageChecksum {
    /// The size of a block in bytes.
    pub const BLOCK_BYTES: u64 = 4096;

    /// Adds whole blocks at `offset`, or the end of the image. Offsets must rise.
    #[inline(never)]
    pub fn add(&mut self, offset: u64, data: &[u8]) {
        const BLOCK: usize = 4096;
        for (at, block) in (offset..).step_by(BLOCK).zip(data.chunks(BLOCK)) {
            if !is_zero(block) {
                self.0.update(&at.to_le_bytes());
                self.0.update(block);
            }
        }
    }

    /// The checksum of an image of `size` bytes.
    #[must_use]
    #[inline(never)]
    pub fn finish(mut self, size: u64) -> u128 {
        self.0.update(&size.to_le_bytes());
        self.0.digest128()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_image_checksum_follows_its_definition() {
        let (mut dense, mut sparse) = (ImageChecksum::default(), ImageChecksum::default());
        dense.add(0, &[&[0; 4096][..], &[7; 4096], &[0; 512]].concat());
        sparse.add(4096, &[7; 4096]);
        let hashed = [&4096_u64.to_le_bytes()[..], &[7; 4096], &8704_u64.to_le_bytes()].concat();
        let expected = xxhash_rust::xxh3::xxh3_128(&hashed);
        assert_eq!([dense.finish(8704), sparse.finish(8704)], [expected; 2]);
    }

    #[test]
    fn one_byte_anywhere_makes_data_nonzero() {
        assert!(is_zero(&[]));
        let mut data = vec![0; 10_000];
        assert!(is_zero(&data));
        for at in [0, 4095, 4096, 9999] {
            data[at] = 1;
            assert!(!is_zero(&data), "{at}");
            data[at] = 0;
        }
    }
}
