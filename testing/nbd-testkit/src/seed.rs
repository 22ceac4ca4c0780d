//! Seeds of random tests.

/// Returns the seed in `CINDERBLOCK_SEED`, or a random one. Prints the seed, so that a failure can
/// be reproduced.
///
/// # Panics
/// If the variable does not hold a number.
pub fn seed() -> u64 {
    let seed = match std::env::var("CINDERBLOCK_SEED") {
        Ok(seed) => seed.parse().expect("CINDERBLOCK_SEED must be a number"),
        Err(_) => rand::random(),
    };
    println!("CINDERBLOCK_SEED={seed}");
    seed
}
