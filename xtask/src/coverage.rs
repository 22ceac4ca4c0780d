//! `cargo xtask coverage`: measures which lines of the product the simulated services execute.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;

use crate::process;
use crate::test::target_directory;
use crate::tools::llvm;

const PROGRAM: &str = "nbd-sim-services";

/// Set while cargo runs this program in place of rustc.
const WRAPPING: &str = "CINDERBLOCK_INSTRUMENT";

/// The measured folders, below `crates/`.
const PARTS: [&str; 6] = [
    "nbd-front/src",
    "nbd-relay/src",
    "nbd-session/src",
    "nbd-shard/src",
    "nbd-replica/src/members",
    "nbd-replica/src/repair",
];

/// The share of lines that the simulation must execute in each part.
const PERCENT_MIN: f64 = 85.0;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Lines {
    executed: u32,
    total: u32,
}

impl Lines {
    fn percent(self) -> f64 {
        100.0 * f64::from(self.executed) / f64::from(self.total.max(1))
    }
}

impl AddAssign for Lines {
    fn add_assign(&mut self, other: Self) {
        self.executed += other.executed;
        self.total += other.total;
    }
}

/// Replaces this process by an instrumenting rustc, if cargo has started it as a wrapper.
/// `RUSTFLAGS` would also rebuild and slow down all dependencies.
///
/// # Errors
/// rustc cannot start.
pub(crate) fn wrap_rustc() -> anyhow::Result<()> {
    if std::env::var_os(WRAPPING).is_none() {
        return Ok(());
    }
    let mut args = std::env::args_os().skip(1);
    let rustc = args.next().context("cargo did not name rustc")?;
    Err(Command::new(rustc).args(args).arg("-Cinstrument-coverage").exec()).context("start rustc")
}

/// Runs the simulation with `args`, and prints the coverage of each part. Returns whether all seeds
/// passed and all parts reached [`PERCENT_MIN`].
pub(crate) fn run(root: &Path, args: &[String]) -> anyhow::Result<bool> {
    let (profdata, cov) = (llvm::find("llvm-profdata")?, llvm::find("llvm-cov")?);
    let target = target_directory(root)?;
    let directory = target.join("coverage");
    if directory.exists() {
        std::fs::remove_dir_all(&directory).context("remove the previous measurement")?;
    }
    std::fs::create_dir_all(&directory).context("create the directory for the measurement")?;
    let program = directory.join(PROGRAM);
    build(root, &directory)?;
    // Another build may replace the program while the simulation runs.
    std::fs::copy(target.join("debug").join(PROGRAM), &program).context("copy the simulation")?;

    // With `%m`, all processes add their counts to one file.
    let raw = directory.join("raw");
    let mut simulation = Command::new(&program);
    simulation.env("LLVM_PROFILE_FILE", raw.join("%m.profraw")).args(args);
    let is_clean = simulation.status().context("start the simulation")?.success();

    let profile = directory.join("merged.profdata");
    llvm::merge(&profdata, &raw, &profile)?;
    let mut export = Command::new(cov);
    export.args(["export", "--format=lcov", "--instr-profile"]).arg(profile).arg(program);
    let lcov = process::output(&mut export)?;
    let report = directory.join("lcov.info");
    std::fs::write(&report, &lcov).with_context(|| format!("write {}", report.display()))?;

    let parts = lines_by_part(&String::from_utf8_lossy(&lcov), &root.join("crates"));
    for (part, lines) in &parts {
        println!("{part:<24} {:5.1} % of {} lines", lines.percent(), lines.total);
    }
    println!("the counts of all lines are in {}", report.display());
    Ok(is_clean && parts.values().all(|lines| lines.percent() >= PERCENT_MIN))
}

fn build(root: &Path, directory: &Path) -> anyhow::Result<()> {
    // The build can replace the running xtask.
    let wrapper = directory.join("rustc-wrapper");
    std::fs::copy(std::env::current_exe()?, &wrapper).context("copy xtask")?;
    let mut build = process::cargo(root);
    build.env("RUSTC_WORKSPACE_WRAPPER", wrapper).env(WRAPPING, "1");
    // Instrumented build scripts would write their profiles into the source tree.
    build.env("LLVM_PROFILE_FILE", directory.join("build/%m.profraw"));
    // With `--examples`, dependencies get the same features as in `cargo xtask test`.
    build.args(["build", "--locked", "--workspace", "--examples", "--bin", PROGRAM]);
    process::run(&mut build)
}

/// Adds up the lines of each of the [`PARTS`] in an LCOV report.
fn lines_by_part(lcov: &str, crates: &Path) -> BTreeMap<&'static str, Lines> {
    let mut parts: BTreeMap<_, _> = PARTS.map(|part| (part, Lines::default())).into();
    let mut current = None;
    for record in lcov.lines() {
        if let Some(file) = record.strip_prefix("SF:") {
            current = PARTS.into_iter().find(|part| Path::new(file).starts_with(crates.join(part)));
        } else if let Some(line) = record.strip_prefix("DA:")
            && let Some(part) = current
        {
            let executed = u32::from(!line.ends_with(",0"));
            *parts.entry(part).or_default() += Lines { executed, total: 1 };
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_count_for_the_part_of_their_file() {
        let lcov = "SF:/r/crates/nbd-relay/src/frame.rs\nDA:1,10\nDA:2,0\nend_of_record\n\
                    SF:/r/crates/nbd-store/src/lib.rs\nDA:1,1\nend_of_record\n\
                    SF:/r/crates/nbd-relay/src/lib.rs\nDA:7,1\nend_of_record\n";
        let parts = lines_by_part(lcov, Path::new("/r/crates"));
        assert_eq!(parts["nbd-relay/src"], Lines { executed: 2, total: 3 });
        assert!(parts["nbd-front/src"].percent() < PERCENT_MIN, "a part without lines must fail");
    }
}
