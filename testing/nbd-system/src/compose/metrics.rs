//! Scrapes and checks the Prometheus metrics of all services.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use nbd_testkit::tools::tool;

use crate::compose::cluster::{BALANCERS, CONTROL, Cluster, FRONT, services};
use crate::subprocess;

/// Timeout for promtool to check one scrape.
const PROMTOOL_TIMEOUT: Duration = Duration::from_secs(30);

/// Metrics that every process exports.
const COMMON_METRICS: [&str; 2] = ["process_resident_memory_bytes", "process_open_fds"];

/// Metrics that a service exports once it has served a client.
fn service_metrics(service: &str) -> &'static [&'static str] {
    match service {
        FRONT => &["balance_attached_total", "balance_backend_up"],
        CONTROL => &["control_requests_total", "control_request_seconds_count"],
        _ if BALANCERS.contains(&service) => &["nbd_requests_seconds_count", "lb_shard_reached"],
        _ => &["raft_applied", "log_write_seconds_count", "request_stage_seconds_count"],
    }
}

/// One value of a scrape.
#[derive(Debug, Clone, PartialEq)]
struct Sample<'a> {
    name: &'a str,
    /// The text between the braces.
    labels: &'a str,
    value: f64,
}

fn samples(scrape: &str) -> impl Iterator<Item = Option<Sample<'_>>> {
    let lines = scrape.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| {
        // Labels may contain spaces, but the value cannot.
        let (series, value) = line.rsplit_once(' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        let labels = labels.strip_suffix('}')?;
        Some(Sample { name, labels, value: value.parse().ok()? })
    })
}

/// The sum of all samples of a name whose labels contain `label`.
fn sum(scrape: &str, name: &str, label: &str) -> f64 {
    let wanted = |sample: &Sample<'_>| sample.name == name && sample.labels.contains(label);
    samples(scrape).flatten().filter(wanted).map(|sample| sample.value).sum()
}

/// The `/metrics` page of every service.
#[derive(Debug)]
pub(crate) struct Scrapes(BTreeMap<&'static str, String>);

impl Scrapes {
    /// Scrapes all services.
    ///
    /// # Errors
    /// If a service does not answer, or its page is malformed.
    pub(crate) fn take(cluster: &Cluster) -> anyhow::Result<Self> {
        let mut scrapes = BTreeMap::new();
        for service in services() {
            let answer = cluster.get(service, "/metrics").with_context(|| service.to_owned())?;
            if answer.status != 200 {
                bail!("{service}: /metrics answers {}", answer.status);
            }
            if samples(&answer.body).any(|sample| sample.is_none()) {
                bail!("{service}: /metrics has a malformed line:\n{}", answer.body);
            }
            scrapes.insert(service, answer.body);
        }
        Ok(Self(scrapes))
    }

    /// Checks that each service exports its required metrics, and runs promtool if it is installed.
    /// Returns a summary.
    ///
    /// # Errors
    /// If a metric is missing, or promtool reports a problem.
    pub(crate) fn check(&self) -> anyhow::Result<String> {
        for (service, scrape) in &self.0 {
            for name in COMMON_METRICS.iter().chain(service_metrics(service)) {
                if !samples(scrape).flatten().any(|sample| sample.name == *name) {
                    bail!("{service} does not export {name}:\n{scrape}");
                }
            }
        }
        let count: usize = self.0.values().map(|scrape| samples(scrape).count()).sum();
        let by = match tool("promtool") {
            None => "promtool is not installed".to_owned(),
            Some(promtool) => {
                let mut problems = Vec::new();
                for (service, scrape) in &self.0 {
                    let mut file: File = tempfile::tempfile()?;
                    file.write_all(scrape.as_bytes()).and_then(|()| file.rewind())?;
                    let mut check = Command::new(&promtool);
                    check.args(["check", "metrics"]);
                    let output = subprocess::run_with_stdin(
                        &mut check,
                        Stdio::from(file),
                        PROMTOOL_TIMEOUT,
                    )?;
                    if !output.status.success() {
                        problems.push(format!("{service}: {}{}", output.stdout, output.stderr));
                    }
                }
                if !problems.is_empty() {
                    bail!("promtool failed:\n{}", problems.join("\n"));
                }
                "promtool passed".to_owned()
            }
        };
        Ok(format!("{count} series of {} services; {by}", self.0.len()))
    }

    /// Sums the matching samples of the given services.
    pub(crate) fn sum(&self, of: &[&str], name: &str, label: &str) -> f64 {
        let scrapes = self.0.iter().filter(|(service, _)| of.contains(service));
        scrapes.map(|(_, scrape)| sum(scrape, name, label)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCRAPE: &str = "# HELP bytes_total Bytes.\n# TYPE bytes_total counter\n\
        bytes_total{op=\"write\",shard=\"0\"} 12\nbytes_total{op=\"read\",shard=\"0\"} 5\n\
        bytes_total{op=\"write\",shard=\"1\"} 30\n\nup{name=\"a b\"} 1e3\nplain 2.5\n";

    #[test]
    fn samples_are_read_and_summed() {
        let read: Option<Vec<_>> = samples(SCRAPE).collect();
        let read = read.unwrap();
        assert_eq!(read.len(), 5);
        assert_eq!(read[3], Sample { name: "up", labels: "name=\"a b\"", value: 1000.0 });
        assert_eq!(read[4], Sample { name: "plain", labels: "", value: 2.5 });
        assert!((sum(SCRAPE, "bytes_total", "op=\"write\"") - 42.0).abs() < 1e-9);
        assert!(sum(SCRAPE, "bytes", "").abs() < 1e-9);
    }

    #[test]
    fn malformed_lines_are_detected() {
        assert!(samples("<html> 1\n").flatten().next().is_some(), "names are not validated");
        assert!(samples("up one\n").any(|sample| sample.is_none()));
        assert!(samples("up\n").any(|sample| sample.is_none()));
    }
}
