//! CRC32C (Castagnoli, iSCSI), the checksum of stored and transmitted data.

use std::fmt;

use crc_fast::{CrcAlgorithm, Digest};

use crate::limits::{BLOCK_BYTES, to_usize};

/// CRC32C of a block of zeroes.
pub const ZERO_BLOCK_CRC: u32 = !multiply(!0, BLOCK_SHIFT);

const BLOCK: usize = to_usize(BLOCK_BYTES);

/// The CRC32C polynomial without x^32. In all polynomials here, the top bit stands for x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;

const BLOCK_SHIFT: u32 = shift_for(BLOCK);

/// The product of [`BLOCK_SHIFT`] with each value of each byte of a checksum.
static BLOCK_SHIFT_PRODUCTS: [[u32; 256]; 4] = {
    let mut products = [[0; 256]; 4];
    let mut at = 0_u32;
    while at < 4 * 256 {
        let (byte, value) = (at / 256, at % 256);
        products[byte as usize][value as usize] = multiply(value << (8 * byte), BLOCK_SHIFT);
        at += 1;
    }
    products
};

/// CRC32C of `data`.
#[must_use]
pub fn crc32c(data: &[u8]) -> u32 {
    narrow(crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, data))
}

/// CRC32C of two concatenated byte strings, from their checksums and the length of the second.
/// Appending a whole block takes only four table look-ups.
#[must_use]
pub fn crc32c_concat(first: u32, second: u32, second_len: usize) -> u32 {
    if first == 0 {
        return second;
    }
    if second_len != BLOCK {
        return multiply(first, shift_for(second_len)) ^ second;
    }
    let bytes = BLOCK_SHIFT_PRODUCTS.iter().zip(first.to_le_bytes());
    bytes.fold(second, |crc, (products, byte)| crc ^ products[usize::from(byte)])
}

/// CRC32C over bytes that arrive in pieces.
#[derive(Clone)]
pub struct Crc32c(Digest);

impl Crc32c {
    /// Starts an empty checksum.
    #[must_use]
    pub fn new() -> Self {
        Self(Digest::new(CrcAlgorithm::Crc32Iscsi))
    }

    /// Adds the next piece.
    pub fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    /// The checksum of the concatenation of all pieces so far.
    #[must_use]
    pub fn finish(&self) -> u32 {
        narrow(self.0.finalize())
    }
}

impl Default for Crc32c {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Crc32c {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Crc32c({:#010x})", self.finish())
    }
}

fn narrow(crc: u64) -> u32 {
    u32::try_from(crc).expect("a 32-bit CRC has 32 bits")
}

/// The factor that moves a checksum past `len` bytes: x^(8 * len) modulo the polynomial.
const fn shift_for(mut len: usize) -> u32 {
    let (mut shift, mut power) = (1 << 31, 1 << (31 - 8));
    while len > 0 {
        if len & 1 == 1 {
            shift = multiply(shift, power);
        }
        power = multiply(power, power);
        len >>= 1;
    }
    shift
}

/// The product of two polynomials, modulo the CRC32C polynomial.
const fn multiply(mut a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    while a != 0 {
        product ^= b * (a >> 31);
        a <<= 1;
        b = (b >> 1) ^ (POLYNOMIAL * (b & 1));
    }
    product
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_values() {
        // RFC 3720, B.4, and the usual check value.
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        assert_eq!(crc32c(&[0xff; 32]), 0x62a8_ab43);
        assert_eq!(crc32c(b""), 0);
        assert_eq!(crc32c(&[0; BLOCK]), ZERO_BLOCK_CRC);
    }

    #[test]
    fn concatenated_checksums_equal_the_checksum_of_the_whole() {
        let data: Vec<u8> = (0..=250).cycle().take((1 << 20) + 5000).collect();
        let check = |first_len: usize, second_len: usize| {
            let whole = &data[..first_len + second_len];
            let (first, second) = whole.split_at(first_len);
            let found = crc32c_concat(crc32c(first), crc32c(second), second_len);
            assert_eq!(found, crc32c(whole), "{first_len} and {second_len} bytes");
        };
        for first_len in [0, 1, 8, BLOCK, 5000] {
            for second_len in [0, 1, 511, BLOCK - 1, BLOCK + 1, 2 * BLOCK, (1 << 20) - 1] {
                check(first_len, second_len);
            }
        }
        // These checksums reach nearly all entries of the tables.
        (0..2000).for_each(|first_len| check(first_len, BLOCK));
    }

    #[test]
    fn incremental_checksum_equals_one_shot_checksum() {
        let data: Vec<u8> = (0..=255).cycle().take(10_000).collect();
        for cut in [0, 1, 63, 64, 4096, 9_999, 10_000] {
            let mut crc = Crc32c::new();
            crc.update(&data[..cut]);
            crc.update(&data[cut..]);
            assert_eq!(crc.finish(), crc32c(&data));
        }
    }
}
