//! Random writes after a snapshot, against the same writes to a volume without snapshots.

use anyhow::Result;

use super::{Args, PASS_SECONDS_MAX, Servers};
use crate::Paths;
use crate::bounds::{Bound, print_ratios};
use crate::fio::Job;

/// Writes each block once.
const PASS: Job =
    Job { name: "pass", rw: "randwrite", block_kib: 4, depth: 64, seconds: PASS_SECONDS_MAX };

pub(super) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let (servers, bytes) = (Servers::with_scaled_checkpoints(args, paths), args.region.bytes());
    servers.create_filled("plain", bytes)?;
    servers.create_filled("preserved", bytes)?;
    let pass = |volume| servers.target(volume).run(&PASS, bytes, &[]).map(|it| PASS.rate(&it));
    // The first measured pass also starts with the unfinished checkpoint of a pass before it.
    pass("plain")?;
    let (mut plain, mut first, mut second) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..args.rounds {
        for subject in crate::rounds::order(round, 2) {
            if subject == 0 {
                plain.push(pass("plain")?);
            } else {
                servers.api.create("preserved", &round.to_string());
                first.push(pass("preserved")?);
                second.push(pass("preserved")?);
            }
        }
    }
    for (name, rates, min) in [("first", first, 0.8), ("second", second, 0.95)] {
        let region = args.region;
        let what = format!("4 KiB random writes over {region}, {name} pass after a snapshot");
        print_ratios(&what, &rates, &plain, "IOPS", Bound::AtLeast(min));
    }
    Ok(())
}
