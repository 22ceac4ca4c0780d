//! A Markdown table that is printed row by row, with the bound of each figure.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use anyhow::{Result, ensure};

use crate::spread::Spread;

/// What the median of a figure must reach.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Bound {
    AtLeast(f64),
    AtMost(f64),
    /// A ratio may differ from 1 by this much.
    NearOne(f64),
}

impl Bound {
    /// The cells of the columns `bound` and `met`.
    pub(crate) fn judge(self, median: f64) -> (String, &'static str) {
        let (limit, is_met) = match self {
            Self::AtLeast(min) => (format!("at least {min}"), median >= min),
            Self::AtMost(max) => (format!("at most {max}"), median <= max),
            Self::NearOne(max) => (format!("1 ± {max}"), (median - 1.0).abs() <= max),
        };
        (limit, if is_met { "yes" } else { "no" })
    }
}

pub(crate) struct Report {
    failures: Cell<u32>,
}

impl Report {
    /// Prints the headings.
    pub(crate) fn begin() -> Self {
        println!(
            "| what | median (range) | bound | met | details |\n| --- | --- | --- | --- | --- |"
        );
        Self { failures: Cell::new(0) }
    }

    /// Runs a measurement that prints its own rows. If it fails, prints a row with the reason.
    pub(crate) fn attempt(&self, what: &str, measure: impl FnOnce() -> Result<()>) {
        // The test kit reports a refused call with a panic, whose message is already printed.
        let reason = match catch_unwind(AssertUnwindSafe(measure)) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => format!("{error:#}").replace(['\n', '|'], " "),
            Err(_) => "see the message on standard error".to_owned(),
        };
        self.failures.set(self.failures.get() + 1);
        println!("| {what} | failed | | no | {reason} |");
    }

    /// Fails if a measurement has failed.
    pub(crate) fn finish(self) -> Result<()> {
        let failures = self.failures.get();
        ensure!(failures == 0, "{failures} of the measurements failed");
        Ok(())
    }
}

/// Prints a row with one value for each round.
pub(crate) fn print_values(what: &str, values: Vec<f64>, bound: Bound, details: &str) {
    println!("{}", row(what, values, bound, details));
}

/// Prints a row with the ratio of `values` to `references` in each round. Both have `unit`.
pub(crate) fn print_ratios(
    what: &str,
    values: &[f64],
    references: &[f64],
    unit: &str,
    bound: Bound,
) {
    let ratios = values.iter().zip(references).map(|(value, reference)| value / reference);
    let median = |values: &[f64]| crate::table::median(Spread::of(values.to_vec()));
    let details = format!("{} against {} {unit}", median(values), median(references));
    print_values(what, ratios.collect(), bound, &details);
}

fn row(what: &str, values: Vec<f64>, bound: Bound, details: &str) -> String {
    let spread = Spread::of(values).expect("each measurement has a round");
    let (limit, met) = bound.judge(spread.median);
    format!("| {what} | {} | {limit} | {met} | {details} |", spread.brief())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_decides_whether_a_bound_is_met() {
        let row = |values: &[f64], bound| row("a", values.to_vec(), bound, "b");
        let expected = "| a | 1.10 (1.00 to 3.00) | at most 1.2 | yes | b |";
        assert_eq!(row(&[1.0, 3.0, 1.1], Bound::AtMost(1.2)), expected);
        assert_eq!(row(&[0.7], Bound::AtLeast(0.8)), "| a | 0.70 | at least 0.8 | no | b |");
        assert_eq!(row(&[0.98], Bound::NearOne(0.01)), "| a | 0.98 | 1 ± 0.01 | no | b |");
    }

    #[test]
    fn a_failed_measurement_fails_the_run_at_its_end() {
        let report = Report::begin();
        report.attempt("error", || anyhow::bail!("refused"));
        report.attempt("panic", || panic!("deliberate panic"));
        report.attempt("success", || Ok(()));
        assert_eq!(report.finish().unwrap_err().to_string(), "2 of the measurements failed");
    }
}
