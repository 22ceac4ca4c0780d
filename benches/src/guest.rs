//! Runs a scenario in the guest of `testing/kernel-nbd`, and reads the figures that it reports.

use std::ffi::OsStr;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

const PROGRAM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../testing/kernel-nbd/kernel-nbd");

/// Returns the guest's output.
pub(crate) fn run(scenario: impl AsRef<OsStr>, flags: &[String]) -> Result<String> {
    let output = Command::new("python3").args([PROGRAM, "run"]).arg(scenario).args(flags).output();
    let output = output.context("run python3 (package python3)")?;
    let [text, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    ensure!(output.status.success(), "the guest ended with {}:\n{text}{errors}", output.status);
    Ok(text.into_owned())
}

/// The values of the scenario's calls `result NAME VALUE`, in their order.
pub(crate) fn results(output: &str, name: &str) -> Vec<f64> {
    let start = format!("@@RESULT {name} ");
    output.lines().filter_map(|line| line.split_once(&start)?.1.trim().parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_has_the_whole_name_and_a_value_in_its_line() {
        let output = "@@RESULT read 1.5\r\n@@RESULT read-plain 9\r\n@@RESULT read 250.5\r\nok\r\n";
        assert_eq!(results(output, "read"), [1.5, 250.5]);
        assert!(results("@@RESULT read \n7\n", "read").is_empty());
    }
}
