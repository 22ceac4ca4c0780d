//! Counts the bytes that a restore and a failback move after small writes. The counts come from the
//! kernel and from the clusters, and not from `nbdctl`.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result};
use serde_json::Value;

use super::{MIB, Site};
use crate::bounds::Bound::AtMost;
use crate::bounds::print_ratios;
use crate::snapshots::float;

const WRITES: usize = 1000;
const CHUNK: u64 = 64 << 10;

pub(super) fn run(a: &Site, b: &Site, size: u64) -> Result<()> {
    a.create_volume(size, size)?;
    restores(a, size)?;
    failback(a, b, size)
}

fn restores(site: &Site, size: u64) -> Result<()> {
    let back_up = || -> Result<String> {
        let reports: Value = serde_json::from_slice(&site.nbdctl("backup repo db")?.output)?;
        Ok(reports[0]["id"].as_str().context("the backup has no id")?.to_owned())
    };
    let restore = |title: &str, id: &str, changed: u64| -> Result<()> {
        let (read, written) = (read_from_files()?, written_to(site));
        site.nbdctl(&format!("restore repo db --overwrite --at {id}"))?;
        report(&format!("{title}: downloaded"), read_from_files()? - read, changed);
        report(&format!("{title}: written"), written_to(site) - written, changed);
        Ok(())
    };
    let (older, changed) = (back_up()?, scatter(site, size)?);
    back_up()?;
    restore("restore of an older backup", &older, changed)?;
    restore("restore of the newest backup", &back_up()?, scatter(site, size)?)
}

/// Follows the manual. Each flatten ends before the next round, so that the round meets all of it.
fn failback(a: &Site, b: &Site, size: u64) -> Result<()> {
    a.introduce(b)?;
    b.introduce(a)?;
    a.nbdctl("mirror db --to b.toml")?;
    b.nbdctl("volume promote db")?;
    let (changed, before) = (scatter(b, size)?, written_to(a) + written_to(b));
    for (from, to, rounds) in [(b, a, 3), (a, b, 2)] {
        for round in 0..rounds {
            let flag = if round == 0 { " --overwrite" } else { "" };
            from.nbdctl(&format!("mirror db --to b.toml{flag}"))?;
            // The leader flattens a volume whose parent was deleted.
            let parent = || from.api.get("/volumes/db")["parent"].take();
            while parent().get("snapshot").is_some_and(Value::is_null) {
                thread::sleep(Duration::from_secs(1));
            }
        }
        to.nbdctl("volume promote db")?;
    }
    report("failback and back again: written", written_to(a) + written_to(b) - before, changed);
    Ok(())
}

/// Writes small blocks at random places, and returns the bytes of the chunks that they change.
fn scatter(site: &Site, size: u64) -> Result<u64> {
    let offsets = Vec::from_iter((0..WRITES).map(|_| rand::random_range(0..size / 4096) * 4096));
    site.write(4096, offsets.iter().copied())?;
    Ok(BTreeSet::from_iter(offsets.iter().map(|offset| offset / CHUNK)).len() as u64 * CHUNK)
}

fn report(title: &str, moved: u64, changed: u64) {
    let [moved, changed] = [moved, changed].map(|bytes| [float(bytes) / float(MIB)]);
    print_ratios(
        &format!("{title}, against the changed chunks"),
        &moved,
        &changed,
        "MiB",
        AtMost(2.0),
    );
}

/// The bytes that clients have written to the cluster.
fn written_to(site: &Site) -> u64 {
    let bytes = site.api.get("/shards/0/activity")["total"]["write_bytes"].as_u64();
    bytes.expect("the control API counts the written bytes")
}

/// The bytes that this process and its ended children have read from files and pipes.
fn read_from_files() -> Result<u64> {
    let counters = fs::read_to_string("/proc/self/io")?;
    let bytes = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
    Ok(bytes.context("the kernel counts no reads")?.parse()?)
}
