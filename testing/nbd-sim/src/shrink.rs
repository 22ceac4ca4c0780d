//! Reduces a failing profile to a smaller one that still fails.

use nbd_planted::Fault;

use crate::failure::Failure;
use crate::profile::Profile;
use crate::run;

/// Maximum number of profiles to try.
const TRIES_MAX: u32 = 60;

/// A smaller profile that also fails with the same seed.
#[derive(Debug, Clone)]
pub struct Shrunk {
    pub profile: Profile,
    /// May differ from the original failure.
    pub failure: Failure,
}

/// Removes kinds of faults, snapshots and requests, while the run still fails. A smaller profile
/// gives a different run, so the cause is usually, but not always, the same.
#[must_use]
pub fn shrink(seed: u64, profile: Profile, failure: Failure, plant: Option<Fault>) -> Shrunk {
    let mut best = Shrunk { profile, failure };
    let mut tries = 0;
    loop {
        let mut smaller = Vec::new();
        for kind in best.profile.faults.keys() {
            let mut profile = best.profile.clone();
            profile.faults.remove(kind);
            smaller.push(profile);
        }
        if best.profile.snapshots.is_some() {
            smaller.push(best.profile.clone().without_snapshots());
        }
        for (numerator, denominator) in [(1, 2), (3, 4), (9, 10)] {
            let operations = best.profile.operations * numerator / denominator;
            if operations > 0 && operations < best.profile.operations {
                smaller.push(Profile { operations, ..best.profile.clone() });
            }
        }
        let found = smaller.into_iter().find_map(|profile| {
            tries += 1;
            if tries > TRIES_MAX {
                return None;
            }
            let failure = run::run(seed, profile.clone(), plant, false).failure?;
            Some(Shrunk { profile, failure })
        });
        match found {
            Some(shrunk) => best = shrunk,
            None => return best,
        }
    }
}
