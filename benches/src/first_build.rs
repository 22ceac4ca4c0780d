//! Compares the first build of two commits: `cargo build --release --bin nbdctl` in a fresh clone.
//!
//! The builds run one after the other, and need an idle machine. Downloads are not counted.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result};

use crate::Paths;
use crate::system::output;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The commit that serves as the reference.
    old: String,
    /// The commit to compare with it.
    #[arg(default_value = "HEAD")]
    new: String,
    /// The program to build.
    #[arg(long, default_value = "nbdctl")]
    bin: String,
}

/// Variables that would move the build output, or let a cache answer for the compiler.
const UNSET: [&str; 3] = ["CARGO_TARGET_DIR", "CARGO_BUILD_TARGET_DIR", "RUSTC_WRAPPER"];

/// The kernel reports CPU time in hundredths of a second on all architectures.
const TICKS_PER_SECOND: f64 = 100.0;

pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    // Resolve both commits first, so that a typing error does not cost a build.
    let (old, new) = (resolve(&args.old)?, resolve(&args.new)?);
    let clones = std::env::temp_dir().join(format!("cinderblock-build-{}", std::process::id()));
    let build = |name: &str, commit: &str| {
        let program = paths.dir.join(format!("{}-{name}", args.bin));
        let times = build(commit, &clones, &args.bin, &program);
        // The clone is missing if git failed.
        let _ = fs::remove_dir_all(&clones);
        let [wall, cpu] = times?;
        println!("{name:<8} {commit:.10} {wall:>8.1} {cpu:>8.1}   {}", program.display());
        anyhow::Ok([wall, cpu])
    };
    println!("{:<8} {:<10} {:>8} {:>8}   program", "build", "commit", "wall s", "CPU s");
    let (old, new) = (build("old", &old)?, build("new", &new)?);
    println!("{:<19} {:>8.2} {:>8.2}", "new/old", new[0] / old[0], new[1] / old[1]);
    Ok(())
}

/// Builds `bin` of `commit` in a new clone, and copies it to `program`. Returns the seconds of wall
/// time and of CPU time.
fn build(commit: &str, clone: &Path, bin: &str, program: &Path) -> Result<[f64; 2]> {
    let root = output(Command::new("git").args(["rev-parse", "--show-toplevel"]))?;
    output(Command::new("git").args(["clone", "--shared", "--no-checkout", &root]).arg(clone))?;
    output(Command::new("git").current_dir(clone).args(["checkout", "--detach", commit]))?;
    let cargo = |args: &[&str]| {
        let mut cargo = Command::new("cargo");
        for variable in UNSET {
            cargo.env_remove(variable);
        }
        output(cargo.current_dir(clone).args(args))
    };
    cargo(&["fetch", "--locked"])?;
    let (started, cpu_before) = (Instant::now(), cpu_of_children()?);
    cargo(&["build", "--locked", "--offline", "--release", "--bin", bin])?;
    let times = [started.elapsed().as_secs_f64(), cpu_of_children()? - cpu_before];
    let copied = fs::copy(clone.join("target/release").join(bin), program);
    copied.with_context(|| format!("write {}", program.display()))?;
    Ok(times)
}

fn resolve(commit: &str) -> Result<String> {
    output(Command::new("git").args(["rev-parse", "--verify", &format!("{commit}^{{commit}}")]))
}

/// The CPU seconds of all child processes that have ended, and of their children.
fn cpu_of_children() -> Result<f64> {
    let stat = fs::read_to_string("/proc/self/stat").context("read /proc/self/stat")?;
    // `cutime` and `cstime` are fields 16 and 17. Field 2 is the program name in parentheses.
    let (_, fields) = stat.rsplit_once(')').context("/proc/self/stat has no program name")?;
    let ticks = fields.split_whitespace().skip(13).take(2).map(str::parse::<f64>);
    Ok(ticks.sum::<Result<f64, _>>().context("parse /proc/self/stat")? / TICKS_PER_SECOND)
}
