//! What a job of the cluster costs: the time for many volumes, and the memory of the control API.

use anyhow::{Result, ensure};
use nbd_testkit::process::rss_peak_bytes;
use serde_json::Value;

use super::{MIB, Site};
use crate::bounds::Bound::AtMost;
use crate::bounds::{print_ratios, print_values};
use crate::snapshots::{float, interleaved};

const VOLUME_COUNTS: [u64; 2] = [100, 1000];

/// Each count has its own cluster and repository, so that a cost for all their volumes shows.
pub(super) fn many_volumes(sites: [&Site; 2]) -> Result<()> {
    for (site, count) in sites.into_iter().zip(VOLUME_COUNTS) {
        prepare(site, count, 4096)?;
        run(site, count)?;
    }
    let [few, many] = interleaved(3, |subject| run(sites[subject], VOLUME_COUNTS[subject]))?;
    print_ratios("job: 1,000 unchanged volumes against 100", &many, &few, "s", AtMost(12.0));
    print_memory(sites[1], "1,000 volumes", "");
    Ok(())
}

/// A job copies two volumes at a time.
pub(super) fn large_volumes(site: &Site, data: u64) -> Result<()> {
    prepare(site, 2, data)?;
    let details = format!("{} MiB each, in {:.1} s", data / MIB, run(site, 2)?);
    print_memory(site, "two full volumes", &details);
    let restore = site.nbdctl("volume restore volume-0 --repo repo --as copy --wait")?;
    print_memory(site, "a restore after that", &format!("{:.1} s", restore.seconds));
    Ok(())
}

/// Creates `count` volumes with `data` random bytes each, and a job that covers them.
fn prepare(site: &Site, count: u64, data: u64) -> Result<()> {
    let len = usize::try_from(data.min(MIB))?;
    for number in 0..count {
        let name = format!("volume-{number}");
        site.api.create_volume(&name, data.max(MIB));
        site.write_to(&name, len, (0..data).step_by(len))?;
    }
    site.nbdctl("repo add repo repo")?;
    site.nbdctl("job add all --repo repo --every 7d --keep last:2")?;
    Ok(())
}

/// Returns the seconds of one run.
fn run(site: &Site, count: u64) -> Result<f64> {
    let seconds = site.nbdctl("job run all --wait")?.seconds;
    let jobs: Value = serde_json::from_slice(&site.nbdctl("job list")?.output)?;
    ensure!(jobs[0]["last_run"]["succeeded"] == count, "the job has missed volumes: {jobs}");
    Ok(seconds)
}

fn print_memory(site: &Site, what: &str, details: &str) {
    let peak = float(rss_peak_bytes(site.api.control().pid())) / float(MIB);
    let what = format!("job: peak MiB of the control API, {what}");
    print_values(&what, vec![peak], AtMost(512.0), details);
}
