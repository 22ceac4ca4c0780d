//! Checks the bounds of encrypted claims, with the CSI driver in the guest of `testing/kernel-nbd`.
//!
//! `luks-bench.sh` takes the samples. It is beside the guest's tests, whose CSI calls it uses.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use clap::value_parser;
use nbd_testkit::checkout;

use crate::bounds::{Bound, Report, print_ratios, print_values};
use crate::server::cluster;
use crate::spread::Spread;
use crate::{Paths, guest};

const SCENARIOS: &str = "testing/nbd-system/tests/system/kernel/scenarios";
const SCRIPTS: [&str; 4] = ["common.sh", "csi-calls.sh", "luks.sh", "luks-bench.sh"];

/// Seconds that a round may take beside its runs of fio.
const ROUND_MAX: u64 = 900;

/// The name of each workload in the script, and in the table.
const WORKLOADS: [(&str, &str); 4] = [
    ("randwrite", "random writes of 4 KiB"),
    ("randread", "random reads of 4 KiB"),
    ("write", "writes of 1 MiB"),
    ("read", "reads of 1 MiB"),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds. Each measures the subject and its references.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of each workload on each device, in one round.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(1..=600))]
    seconds: u64,
}

pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let output = run_guest(args, paths)?;
    let samples = |name: &str| {
        let values = guest::results(&output, name);
        ensure!(!values.is_empty(), "the guest did not report {name}");
        Ok(values)
    };
    let report = Report::begin();
    let compare = |what: &str, name: &str, unit: &str, bound: Bound| {
        report.attempt(what, || {
            let references = samples(&format!("{name}-reference"))?;
            print_ratios(what, &samples(name)?, &references, unit, bound);
            Ok(())
        });
    };
    for (name, what) in WORKLOADS {
        compare(&format!("{what}, against a manual mapping"), name, "KiB/s", Bound::AtLeast(0.95));
    }
    compare("stage, against a plain stage and an open", "stage", "ms", Bound::AtMost(1.2));
    compare("peak memory for 20 claims, against 2", "memory", "KiB", Bound::AtMost(1.5));
    let what = "used space of a new claim, in percent";
    report.attempt(what, || {
        print_values(what, samples("space")?, Bound::AtMost(3.0), "10 GiB with ext4");
        Ok(())
    });
    for (name, what) in WORKLOADS {
        let pairs = samples(name)?.into_iter().zip(samples(&format!("{name}-plain"))?);
        if let Some(ratio) = Spread::of(pairs.map(|(own, plain)| own / plain).collect()) {
            println!("| {what}, against a plain claim | {ratio} | none | | |");
        }
    }
    report.finish()
}

fn run_guest(args: &Args, paths: &Paths) -> Result<String> {
    let nbdctl = paths.nbdctl.clone().unwrap_or_else(|| paths.replica.with_file_name("nbdctl"));
    let nbdctl = nbdctl.canonicalize().context("find nbdctl; set --nbdctl")?;
    let cluster = cluster(3, &paths.dir, &paths.replica);
    let (balancer, control) = (cluster.balancer(), cluster.control());
    let (scenarios, script) = (checkout().join(SCENARIOS), cluster.directory().join("scenario"));
    let parts = SCRIPTS.iter().map(|name| fs::read_to_string(scenarios.join(name)));
    let text = parts.collect::<Result<String, _>>().context("read the guest's scripts")?;
    fs::write(&script, text).context("write the guest's script")?;
    let Args { rounds, seconds } = *args;
    // Each workload runs on three devices.
    let round_max = ROUND_MAX + 3 * WORKLOADS.len() as u64 * seconds;
    let flags = [
        "--mem=2048".to_owned(),
        format!("--timeout={}", u64::from(rounds) * round_max),
        format!("--file={}:nbdctl", nbdctl.display()),
        format!("--file={}", scenarios.join("csi_client.py").display()),
        format!("--file={}", scenarios.join("csi_claims.py").display()),
        format!("--file={}", checkout().join("proto/csi/v1/csi.proto").display()),
        format!("--set=PORT0={}", balancer.nbd_address().1),
        format!("--set=PORT1={}", balancer.nbd_address().1),
        format!("--set=API_PORT={}", control.http_address().1),
        format!("--set=ROUNDS={rounds}"),
        format!("--set=FIO_S={seconds}"),
    ];
    guest::run(script, &flags)
}
