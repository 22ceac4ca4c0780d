//! Loops over test data. They are in this crate because `nbd-system` is not optimized.

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

/// Pseudo-random bytes that depend only on `seed`.
#[must_use]
pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// Whether all bytes are zero.
#[must_use]
pub fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}
