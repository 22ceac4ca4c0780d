//! `cargo xtask sim`: runs a fully optimized simulation.

use std::path::Path;
use std::process::Command;

use crate::process;
use crate::test::target_directory;

/// With this as the first argument, the simulation runs the real services.
const SERVICES: &str = "--services";

/// The profile `release` optimizes only what clients wait for, and leaves the simulations slow.
const PROFILE: &str = "profiling";

/// Builds the simulation and runs it with `args`.
pub(crate) fn run(root: &Path, args: &[String]) -> anyhow::Result<()> {
    let (program, args) = match args {
        [first, rest @ ..] if first == SERVICES => ("nbd-sim-services", rest),
        args => ("nbd-sim", args),
    };
    let mut build = process::cargo(root);
    build.args(["build", "--locked", "--profile", PROFILE, "--package", program]);
    process::run(&mut build)?;
    let mut program = Command::new(target_directory(root)?.join(PROFILE).join(program));
    process::run(program.current_dir(root).args(args))
}
