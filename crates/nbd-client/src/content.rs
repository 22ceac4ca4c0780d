//! Work on every byte of a buffer.
//!
//! The profile `release` does not optimize `nbdctl`, so its copies call these functions. They must
//! stay concrete and must not be inlined, or the caller would compile them.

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

#[cfg(test)]
mod tests {
    use super::*;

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
