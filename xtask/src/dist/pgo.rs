//! Profile-guided optimization (PGO) of the program that ships.
//!
//! A request passes through hundreds of small functions, and none of them dominates. With their
//! counts from a training run, the compiler joins the common path and moves the rest aside.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::Context as _;

use super::program::compile;
use crate::{bench, process, test, tools};

/// The benchmarks that train the program. Their own tests check these arguments.
const TRAINING: &str = include_str!("../../../benches/training.txt");

/// The programs that these benchmarks run. Debian's packages have the same names.
const CLIENTS: [&str; 3] = ["fio", "nbdkit", "time"];

/// Benchmarks kill their servers, so the counters must live in a mapped file.
const INSTRUMENT: [&str; 2] = ["-Cprofile-generate", "-Cllvm-args=-runtime-counter-relocation"];

/// `%m` gives all processes one file, and `%c` maps it.
const COUNTS_FILE: &str = "%m%c.profraw";

/// A mapped file has no room for value profiles. Both builds must agree on that.
const NO_VALUES: &str = "-Cllvm-args=-disable-vp";

/// Most of the program runs rarely. By default, the compiler still lets inlining enlarge that code.
const SMALL_COLD_CODE: &str = "-Cllvm-args=-inline-cold-callsite-threshold=0";

/// Returns the flags for rustc that optimize with a current profile. Returns no flag, and says why,
/// if this machine cannot train the program.
pub(super) fn flags(root: &Path, target: &str) -> anyhow::Result<Vec<String>> {
    let merger = match check_tools(target) {
        Ok(merger) => merger,
        Err(reason) => {
            super::skip("profile-guided optimization", &reason.to_string());
            return Ok(Vec::new());
        }
    };
    let directory = test::target_directory(root)?.join("pgo");
    fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
    let scratch = tempfile::tempdir_in(&directory)?;
    let built = compile(root, target, INSTRUMENT.into_iter().chain([NO_VALUES]))?;
    // The slow program must not stay where the shipped one belongs.
    let program = scratch.path().join("nbdctl");
    fs::rename(built, &program).context("move the instrumented program")?;
    // An unchanged program keeps its profile. A new name makes cargo compile all packages again.
    let linked = fs::metadata(&program)?.modified()?.duration_since(UNIX_EPOCH)?;
    let profile = directory.join(format!("{}.profdata", linked.as_secs()));
    if !profile.exists() {
        fs::rename(train(root, &program, &merger, scratch.path())?, &profile)?;
    }
    let use_profile = format!("-Cprofile-use={}", profile.display());
    Ok([&use_profile, NO_VALUES, SMALL_COLD_CODE].map(String::from).into())
}

/// Returns the path of `llvm-profdata`.
fn check_tools(target: &str) -> anyhow::Result<PathBuf> {
    anyhow::ensure!(target == process::host()?, "this machine cannot run a program for {target}");
    for name in CLIENTS {
        tools::find(name).with_context(|| format!("it needs the package {name}"))?;
    }
    tools::llvm::find("llvm-profdata")
}

/// Runs the benchmarks against `program`, and returns a profile in `scratch`.
fn train(root: &Path, program: &Path, merger: &Path, scratch: &Path) -> anyhow::Result<PathBuf> {
    let (counts, profile) = (scratch.join("counts"), scratch.join("merged.profdata"));
    let binaries = bench::build(root, &[])?;
    for arguments in TRAINING.lines().filter(|line| !line.starts_with('#')) {
        println!("training with the benchmark: {arguments}");
        let mut benchmark = bench::command(&binaries);
        // The benchmarks write their data and results below the current directory.
        benchmark.current_dir(scratch).env("LLVM_PROFILE_FILE", counts.join(COUNTS_FILE));
        process::output(benchmark.arg("--nbdctl").arg(program).args(arguments.split(' ')))?;
    }
    tools::llvm::merge(merger, &counts, &profile)?;
    Ok(profile)
}
