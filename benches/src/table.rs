//! Prints outcomes as Markdown tables, which also read well in a terminal.

use crate::rounds::{Figure, Outcome, Run, Series};
use crate::spread::{Spread, rounded};

/// The figures of a run beside its rate: the heading in a table, and the key in JSON.
pub(crate) const FIGURES: [(&str, &str, Figure); 8] = [
    ("p50 ms", "p50_ms", Run::p50_ms),
    ("p99.9 ms", "p999_ms", Run::p999_ms),
    ("written", "disk_bytes_written_per_byte", Run::written_per_byte),
    ("read", "disk_bytes_read_per_byte", Run::read_per_byte),
    ("flushes", "flushes_per_request", Run::flushes_per_request),
    ("CPU µs", "server_cpu_us_per_request", Run::server_cpu_us),
    ("all CPU µs", "machine_cpu_us_per_request", Run::machine_cpu_us),
    ("checkpoints", "checkpoints", Run::checkpoints),
];

pub(crate) const LEGEND: &str = "\
Figures are medians of the rounds, with ranges in parentheses.
written, read: disk bytes for each byte of the client. flushes: disk flushes for each request.
CPU: the servers' time for each request. all CPU: the whole machine's, with the client.";

/// All figures of one workload, with a row for each system. The column `heading` has the ratios.
pub(crate) fn details(
    outcome: &Outcome,
    heading: &str,
    ratios: &dyn Fn(&Series) -> Vec<f64>,
) -> String {
    let mut head = vec!["system", outcome.workload.job.unit(), heading];
    head.extend(FIGURES.map(|(heading, ..)| heading));
    let mut rows = vec![head.into_iter().map(String::from).collect()];
    for series in &outcome.series {
        let range = |spread: Option<Spread>| spread.map(|it| it.to_string()).unwrap_or_default();
        let (rate, ratio) = (series.spread(Run::rate), Spread::of(ratios(series)));
        let mut row = vec![series.system.clone(), range(rate), range(ratio)];
        row.extend(FIGURES.map(|(.., figure)| median(series.spread(figure))));
        rows.push(row);
    }
    let (title, job) = (outcome.workload.title, outcome.workload.job);
    let warnings: String = outcome.warnings().iter().map(|it| format!("warning: {it}\n")).collect();
    format!("{title} ({}, {})\n\n{}{warnings}", job.name, outcome.durations(), markdown(&rows))
}

/// The median, or an empty cell.
pub(crate) fn median(spread: Option<Spread>) -> String {
    spread.map(|spread| rounded(spread.median)).unwrap_or_default()
}

/// A table with aligned columns. The first row has the headings.
pub(crate) fn markdown(rows: &[Vec<String>]) -> String {
    let mut widths = vec![3; rows[0].len()];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("| {cell:<width$} "));
        cells.collect::<String>() + "|\n"
    };
    let rule = widths.iter().map(|width| "-".repeat(*width)).collect();
    [&rows[0], &rule].into_iter().chain(&rows[1..]).map(line).collect()
}

/// The cells of the row that starts with `first`, joined by semicolons.
#[cfg(test)]
pub(crate) fn row(table: &str, first: &str) -> String {
    let line = table.lines().find(|line| line.starts_with(&format!("| {first}"))).unwrap();
    line.trim_matches('|').split('|').map(str::trim).collect::<Vec<_>>().join(";")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rounds::tests::outcome;

    #[test]
    fn costs_are_divided_by_the_requests_of_the_client() {
        let table = details(&outcome(&[("a", &[1000.0, 4000.0, 2000.0])]), "ratio", &|_| vec![]);
        let expected = "a;2,000 (1,000 to 4,000);;2.00;40.0;3.00;0.00;0.50;100;200;";
        assert_eq!(row(&table, "a"), expected);
    }
}
