//! The results of a comparison, as tables and as JSON.

use std::fs;
use std::process::Command;

use anyhow::Result;
use serde_json::{Value, json};

use crate::rounds::{Outcome, Run, Series};
use crate::spread::Spread;
use crate::system::{System, output};
use crate::table::{self, FIGURES, markdown, median};

pub(super) struct Report {
    pub(super) date: String,
    pub(super) machine: String,
    pub(super) rounds: u32,
    /// The name and the description of each system.
    pub(super) systems: Vec<(String, String)>,
    pub(super) outcomes: Vec<Outcome>,
}

impl Report {
    pub(super) fn new(systems: &[System], rounds: u32) -> Result<Self> {
        Ok(Self {
            date: output(Command::new("date").args(["--utc", "+%F %R UTC"]))?,
            machine: machine()?,
            rounds,
            systems: systems.iter().map(|it| (it.name.clone(), it.description.clone())).collect(),
            outcomes: Vec::new(),
        })
    }

    pub(super) fn introduction(&self) -> String {
        let line = |(name, description): &(String, String)| format!("- {name}: {description}\n");
        let systems: String = self.systems.iter().map(line).collect();
        format!("{}; {}; rounds: {}\n\n{systems}", self.date, self.machine, self.rounds)
    }

    /// The rates of all systems, with a row for each workload.
    pub(super) fn rates(&self) -> String {
        let names = || self.systems.iter().map(|(name, _)| name);
        let mut rows = vec![vec!["job".to_owned(), "unit".to_owned()]];
        rows[0].extend(names().cloned());
        for Outcome { workload, series } in &self.outcomes {
            let mut row = vec![workload.title.to_owned(), workload.job.unit().to_owned()];
            row.push(series[0].spread(Run::rate).map(|it| it.to_string()).unwrap_or_default());
            for name in names().skip(1) {
                let cell = series.iter().find(|other| other.system == *name).map(|other| {
                    let ratio = median(Spread::of(series[0].ratios(other, Run::rate)));
                    format!("{} [{ratio}]", median(other.spread(Run::rate)))
                });
                row.push(cell.unwrap_or_default());
            }
            rows.push(row);
        }
        let legend = "Rates. Brackets hold Cinderblock's rate divided by that of the other system.";
        format!("{legend}\n\n{}", markdown(&rows))
    }

    /// Cinderblock's latency and costs, with a row for each workload.
    pub(super) fn costs(&self) -> String {
        let mut rows = vec![vec!["job".to_owned()]];
        rows[0].extend(FIGURES.map(|(heading, ..)| heading.to_owned()));
        for Outcome { workload, series } in &self.outcomes {
            let mut row = vec![workload.title.to_owned()];
            row.extend(FIGURES.map(|(.., figure)| median(series[0].spread(figure))));
            rows.push(row);
        }
        format!("Latency and costs of Cinderblock.\n\n{}", markdown(&rows))
    }

    pub(super) fn json(&self) -> Value {
        let system = |(name, description): &_| json!({ "name": name, "description": description });
        json!({
            "date": self.date,
            "machine": self.machine,
            "rounds": self.rounds,
            "systems": self.systems.iter().map(system).collect::<Value>(),
            "jobs": self.outcomes.iter().map(job_json).collect::<Value>(),
        })
    }
}

pub(super) fn details(outcome: &Outcome) -> String {
    table::details(outcome, "Cinderblock / this", &|other| ratios(outcome, other))
}

/// One line for each reference.
pub(super) fn json_lines(outcome: &Outcome, replicas: &str) -> String {
    let line = |other: &Series| {
        let line = json!({
            "job": outcome.workload.job.name,
            "replicas": replicas,
            "unit": outcome.workload.job.unit(),
            "cinderblock": outcome.series[0].values(Run::rate),
            "reference": other.values(Run::rate),
            "reference_name": other.system,
            "ratios": ratios(outcome, other),
        });
        format!("{line}\n")
    };
    outcome.series[1..].iter().map(line).collect()
}

/// Cinderblock's rate divided by that of `other`, by round. Empty for Cinderblock itself.
pub(super) fn ratios(outcome: &Outcome, other: &Series) -> Vec<f64> {
    let ours = &outcome.series[0];
    if ours.system == other.system { Vec::new() } else { ours.ratios(other, Run::rate) }
}

fn job_json(outcome: &Outcome) -> Value {
    let result = |series: &Series| {
        let mut result = json!({
            "system": series.system,
            "rate": figure_json(series.values(Run::rate)),
            "ratio": figure_json(ratios(outcome, series)),
            "seconds": figure_json(series.values(Run::seconds)),
        });
        for (_, key, figure) in FIGURES {
            result[key] = figure_json(series.values(figure));
        }
        result
    };
    json!({
        "name": outcome.workload.job.name,
        "title": outcome.workload.title,
        "unit": outcome.workload.job.unit(),
        "warnings": outcome.warnings(),
        "results": outcome.series.iter().map(result).collect::<Value>(),
    })
}

fn figure_json(rounds: Vec<f64>) -> Value {
    let Some(Spread { median, min, max }) = Spread::of(rounds.clone()) else { return Value::Null };
    json!({ "median": median, "min": min, "max": max, "rounds": rounds })
}

fn machine() -> Result<String> {
    let field = |file: &str, key: &str| {
        let text = fs::read_to_string(file).ok()?;
        let line = text.lines().find(|line| line.starts_with(key))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    };
    let cores = std::thread::available_parallelism()?;
    let model = field("/proc/cpuinfo", "model name").unwrap_or_else(|| "unknown model".to_owned());
    let kib = field("/proc/meminfo", "MemTotal");
    let kib = kib.and_then(|kib| kib.strip_suffix(" kB")?.parse::<f64>().ok());
    let gib = kib.unwrap_or_default() / f64::from(1 << 20);
    let kernel = output(Command::new("uname").arg("-sr"))?;
    let tcp = fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control").unwrap_or_default();
    Ok(format!("{cores} cores ({model}), {gib:.0} GiB of memory, {kernel}, TCP {}", tcp.trim()))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::rounds::tests::outcome;

    /// The raw disk has not run the job.
    pub(in crate::compare) fn report() -> Report {
        let names = ["Cinderblock", "raw disk", "qemu-nbd"];
        Report {
            date: String::new(),
            machine: "<cores> & disks".to_owned(),
            rounds: 2,
            systems: names.map(|name| (name.to_owned(), String::new())).to_vec(),
            outcomes: vec![outcome(&[(names[0], &[100.0, 300.0]), (names[2], &[400.0, 400.0])])],
        }
    }

    #[test]
    fn a_system_without_the_job_has_an_empty_cell() {
        let expected = "4 KiB random writes, depth 16;IOPS;200 (100 to 300);;400 [0.50]";
        assert_eq!(table::row(&report().rates(), "4 KiB"), expected);
    }

    #[test]
    fn json_has_every_round() {
        let results = &report().json()["jobs"][0]["results"];
        assert_eq!(results[0]["rate"]["rounds"], json!([100.0, 300.0]));
        assert_eq!(results[0]["ratio"], Value::Null);
        assert_eq!(results[1]["ratio"]["rounds"], json!([0.25, 0.75]));
    }
}
