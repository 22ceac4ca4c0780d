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

/// Returns where the new seeds of a simulation begin: at `CINDERBLOCK_FIRST_SEED`, or else at a
/// number from [`seed`].
///
/// `cargo xtask ci` derives the variable from the commit. It cannot use `CINDERBLOCK_SEED`, which
/// reduces some tests to one seed, and makes all their random images equal.
///
/// # Panics
/// If the variable does not hold a number.
pub fn first_new_seed() -> u64 {
    let first = match std::env::var("CINDERBLOCK_FIRST_SEED") {
        Ok(first) => first.parse().expect("CINDERBLOCK_FIRST_SEED must be a number"),
        // The following seeds must not overflow.
        Err(_) => seed() >> 1,
    };
    println!("CINDERBLOCK_FIRST_SEED={first}");
    first
}
